"""A rank's side of `pushreduce run`: its connections to the host's agent, and what it does when it is interrupted."""

from __future__ import annotations

import os
import queue
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NoReturn

import msgspec

from pushreduce.communication.interface.agent_messages import (
    HEADER,
    OPENING,
    SEND_BUFFER_BYTES,
    Disconnected,
    FromRank,
    Interruption,
    Line,
    RankEnvironment,
    Ready,
    RendezvousInfo,
    Resumption,
    Stopped,
    ToRank,
)
from pushreduce.communication.runtime.launch import AGENT_VARIABLE, has_agent
from pushreduce.communication.runtime.script_notes import ScriptNotes

_SECONDS_TO_BE_KILLED = 600.0
"""A rank that exited by itself would make a wrapper such as `accelerate launch` print a traceback."""
_SECONDS_TO_NOTICE_LOSS = 30.0
"""The time in which the agent notices a host or a rank whose connections have been closed."""
_POLL_SECONDS = 0.1


class Connection:
    """One line to the agent. Its methods raise ConnectionError if the agent has ended."""

    def __init__(self, assignment: RankEnvironment, line: Line) -> None:
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(None)  # The script may have set a default.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        self._socket.connect(assignment.socket)
        self._lock = threading.RLock()
        self._socket.sendall(OPENING.pack(assignment.local_rank, line))
        self.receive()

    def send(self, to: int, *parts: bytes | memoryview) -> None:
        """Sends the parts as one message, without joining them first."""
        parts = (HEADER.pack(to, sum(map(len, parts))), *parts)
        with self._lock:
            num_sent = self._socket.sendmsg(parts)
            for part in parts:  # A signal may have cut the call short.
                if num_sent < len(part):
                    self._socket.sendall(part[num_sent:])
                num_sent = max(num_sent - len(part), 0)

    def receive(self) -> bytearray:
        """Returns the next message."""
        _, length = self.receive_start(0)
        data = bytearray(length)
        self.receive_into(memoryview(data))
        return data

    def receive_start(self, num_bytes: int) -> tuple[memoryview, int]:
        """Returns the first bytes of the next message, and the length of the rest, which `receive_into` must take."""
        start = memoryview(bytearray(HEADER.size + num_bytes))
        self.receive_into(start)
        _, length = HEADER.unpack_from(start)
        return start[HEADER.size :], length - num_bytes

    def receive_into(self, buffer: memoryview) -> None:
        while buffer:
            if not (count := self._socket.recv_into(buffer, 0, socket.MSG_WAITALL)):
                raise ConnectionError("pushreduce run has ended")
            buffer = buffer[count:]


class UploadBan:
    """A file beside the agent's socket that forbids uploads. Unlike a message, it reaches all the script's children."""

    def __init__(self, socket_path: str) -> None:
        self._path = Path(socket_path).with_name("upload_ban")

    def impose(self) -> None:
        self._path.write_text("")

    def lift(self) -> None:
        self._path.unlink(missing_ok=True)

    def stops_upload(self) -> bool:
        """Returns whether an upload must be left out, and if so, notes that for `has_stopped_upload`."""
        if not self._path.exists():
            return False
        self._path.write_text("stopped")
        return True

    @property
    def has_stopped_upload(self) -> bool:
        return self._path.exists() and bool(self._path.read_text())


class AgentClient:
    """A rank's connection to its host's agent under `pushreduce run`.

    It connects only when it has something to say, because any child process of the script may create one.
    """

    def __init__(self) -> None:
        self.assignment = msgspec.json.decode(os.environ[AGENT_VARIABLE], type=RankEnvironment)
        self.notes = ScriptNotes(self.assignment.socket)
        self.facts: dict[str, str] = {}
        self.resumption: Resumption = "none"
        self.is_attached = False
        """Whether `pushreduce run` has given the script its algorithm. Otherwise the script names its own."""
        self.rendezvous: RendezvousInfo | None = None
        self.save: Callable[[], object] | None = None
        """Saves the last complete step without communicating. It runs in the main thread, wherever that waits."""
        self.stop_together: Callable[[], object] | None = None
        """Makes all ranks save and exit, which needs all of them."""
        self.at_interruption: Callable[[], object] = lambda: None
        self._interruption: Interruption | None = None
        self.was_interrupted = threading.Event()
        """Is set once the agent has asked this rank to stop, in whichever way."""
        self._is_stopping = False
        self._control: Connection | None = None
        self._rendezvous_results: queue.SimpleQueue[RendezvousInfo] = queue.SimpleQueue()
        self._is_orphan = threading.Event()

    def next_rendezvous(self) -> RendezvousInfo:
        """Waits until this host is in a worker group."""
        self.tell(Ready(self.facts, self.resumption))
        self.rendezvous = self._rendezvous_results.get()
        return self.rendezvous

    def may_upload(self) -> bool:
        """Returns whether this process is the one in the job that makes the upload which the script asks for."""
        return self.assignment.reports and not UploadBan(self.assignment.socket).stops_upload()

    def tell(self, message: FromRank) -> None:
        try:
            if self._control is None:
                self._control = Connection(self.assignment, Line.CONTROL)
                threading.Thread(
                    target=self._listen, args=(self._control,), name="agent", daemon=True
                ).start()
            self._control.send(0, msgspec.msgpack.encode(message))
        except ConnectionError, FileNotFoundError:
            self._is_orphan.set()

    def _listen(self, control: Connection) -> None:
        with suppress(ConnectionError):
            while True:
                message = msgspec.msgpack.decode(control.receive(), type=ToRank)
                if isinstance(message, RendezvousInfo):
                    self._rendezvous_results.put(message)
                else:
                    self.interrupt(message)
        self._is_orphan.set()
        self.interrupt(Interruption(has_lost_rank=True, is_final=True))

    def interrupt(self, interruption: Interruption) -> None:
        """Makes the rank stop when it next needs the others. A script that has finished its training runs on."""
        self.was_interrupted.set()
        if self.stop_together is not None and not interruption.has_lost_rank:
            if not self._is_stopping:
                self._is_stopping = True
                self.stop_together()
            return
        self._interruption = interruption
        self.at_interruption()
        if interruption.is_final and self.save is None:
            self.tell(Stopped())
            if self._is_orphan.is_set():
                os._exit(1)

    def stop_if_interrupted(self, *, only_for_good: bool = False) -> None:
        """Ends the process if the agent has interrupted it, after saving the last complete step if `save` is set.

        Only the main thread may save, so any other returns in that case. It also does after a signal, on which the
        script itself may be saving. With `only_for_good`, only a final interruption counts. It does not raise, because
        the script's handlers might save or upload a model that is half trained.
        """
        if self._interruption is None or (only_for_good and not self._interruption.is_final):
            return
        save = self.save
        is_main_thread = threading.current_thread() is threading.main_thread()
        if not is_main_thread and (save is not None or self.notes.has_signal):
            return
        if save is not None:
            save()
        self.end_with(Stopped(), 1)

    def stop_after_broken_connection(self, cause: str) -> NoReturn:
        """Makes the worker group start again, because gloo and NCCL cannot mend a connection."""
        self.tell(Disconnected(cause))
        self._stop_when_interrupted()

    def stop_if_peer_is_lost(self, has_other_cause: Callable[[], bool] = lambda: False) -> None:
        """Lets the agent decide what a broken connection to another rank means. It returns if no rank is lost."""
        deadline = time.monotonic() + _SECONDS_TO_NOTICE_LOSS
        while not self.was_interrupted.wait(_POLL_SECONDS):
            if has_other_cause() or time.monotonic() > deadline:
                return
        self._stop_when_interrupted()

    def _stop_when_interrupted(self) -> NoReturn:
        """Saves and stops in the main thread. Any other just stays, because the script may have finished training."""
        while True:
            if threading.current_thread() is threading.main_thread():
                self.stop_if_interrupted()
            time.sleep(_POLL_SECONDS)

    def end_with(self, message: FromRank, exit_code: int) -> NoReturn:
        with suppress(OSError):  # The terminal may have been closed.
            sys.stdout.flush()
        self.tell(message)
        self._is_orphan.wait(_SECONDS_TO_BE_KILLED)
        os._exit(exit_code)


@cache
def client() -> AgentClient:
    """Returns this process's client. It must run under `pushreduce run`."""
    return AgentClient()


def has_signal() -> bool:
    """Returns whether some host's agent is passing a signal on to its script."""
    return has_agent() and client().notes.has_signal
