"""The parent's side of the `HostNetwork` of real hosts. It passes every call to the child process."""

from __future__ import annotations

import secrets
import socket
import subprocess
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib.metadata import version
from multiprocessing.connection import Connection
from typing import Any

import msgpack

from pushreduce.communication.interface.host_network import HostNetwork, Mesh, Signal, Transfer
from pushreduce.communication.runtime.waiting import WallClock
from pushreduce.communication.torch_distributed.codec import decode, encode
from pushreduce.communication.torch_distributed.communicator import time_limit_seconds
from pushreduce.communication.torch_distributed.live import addresses
from pushreduce.communication.torch_distributed.live.addresses import Address

_PROTOCOL = 2


class LiveNetwork(HostNetwork):
    """Starts the child process, which imports torch while the caller prepares its training.

    Args:
        hosts: the user's list.

    Raises:
        UsageError: if the list or the secret is not valid, or this host cannot listen.
    """

    def __init__(self, hosts: str) -> None:
        self._listed, self._secret = addresses.parse_hosts(hosts), addresses.read_secret()
        listener, entry = addresses.take_place(self._listed)
        self._address = Address(*listener.getsockname()[:2])
        self.name, self.is_listed = secrets.token_hex(6), entry is not None
        self.label = entry.label if entry else self._address.host
        self.listed = [each.label for each in self._listed]
        self.clock, self.news = WallClock(), threading.Event()
        self._statuses: Mapping[str, Any] = {}
        self._meshes: dict[str, _Mesh] = {}
        self._standing: dict[str, list[Any]] = {}
        """The last order of each kind that a new child process needs."""
        self._lock, self._is_closed = threading.RLock(), False
        self._background: threading.Thread | None = None
        self._start_child(listener)
        threading.Thread(target=self._listen, name="hosts' messages", daemon=True).start()

    def _start_child(self, listener: socket.socket) -> None:
        ours, theirs = socket.socketpair()
        # torch's store writes a stack trace for every connection that breaks.
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        with listener, theirs:
            descriptors = theirs.fileno(), listener.fileno()
            self._child = subprocess.Popen(
                [sys.executable, "-m", f"{__package__}.process", *map(str, descriptors)],
                pass_fds=descriptors,
                stdin=subprocess.DEVNULL,
                stdout=self._errors,
                stderr=self._errors,
            )
        self._pipe = Connection(ours.detach())

    def start(self, job: Mapping[str, str], background: Callable[[], None]) -> None:
        versions = {
            "the version of pushreduce": f"{version('pushreduce')} ({_PROTOCOL})",
            "the version of torch": version("torch").partition("+")[0],
        }
        own = self.name, self.label, self._address
        self._order("start", own, self._listed, self._secret, {**versions, **job}, time_limit_seconds())
        self._background = threading.Thread(target=background, name="rounds", daemon=True)
        self._background.start()

    def publish(self, status: Any, *, is_running: bool) -> None:
        self._order("publish", encode(status), is_running)

    def statuses(self) -> Mapping[str, Any]:
        if self._standing.get("patience") != ["patience", patience := round(self.patience_seconds)]:
            self._order("patience", patience)
        return self._statuses

    def connect(self, token: str, names: Sequence[str]) -> Mesh:
        mesh = _Mesh(self, token)
        if len(names) == 1:
            mesh.is_connected = True
            self.news.set()
            return mesh
        with self._lock:
            self._meshes[token] = mesh
            self.send("connect", token, list(names))
        return mesh

    def forget(self, token: str) -> None:
        with self._lock:
            if self._meshes.pop(token, None) is not None:
                self.send("close", token)

    def new_signal(self) -> Signal:
        return threading.Event()

    def close(self) -> None:
        if self._background is not None:
            self._background.join()
        with self._lock:
            self._is_closed = True
            self._child.kill()
            self._child.wait()

    def _order(self, *order: Any) -> None:
        with self._lock:
            self._standing[order[0]] = list(order)
            self.send(*order)

    def send(self, *order: Any) -> None:
        with self._lock, suppress(OSError):  # `_listen` handles the end of the child.
            self._pipe.send_bytes(msgpack.packb(order))

    def _listen(self) -> None:
        has_answered = False
        while not self.refusal:
            try:
                message = msgpack.unpackb(self._pipe.recv_bytes())
            except (EOFError, OSError):
                if not self._replace_child(has_answered):
                    return
                has_answered = False
            else:
                has_answered = True
                self._handle(message)
            self.news.set()

    def _handle(self, message: list[Any]) -> None:
        match message:
            case ["statuses", names, changed]:
                self._statuses = {
                    name: decode(changed[name]) if name in changed else self._statuses[name] for name in names
                }
            case ["suspended"]:
                self.num_suspensions += 1
            case ["difference", text, must_give_way]:
                self.difference, self.refusal = text, text * must_give_way
            case ["connected", token] if mesh := self._meshes.get(token):
                mesh.is_connected = True
            case ["failed", token] if mesh := self._meshes.get(token):
                mesh.has_failed = True
            case ["received", token, parts] if mesh := self._meshes.get(token):
                mesh.in_flight.popleft().received = parts

    def _replace_child(self, has_answered: bool) -> bool:
        """Returns whether a new child has taken over. gloo ends its process after some failures of a connection."""
        with self._lock:
            if self._is_closed:
                return False
            self._child.wait()
            self._errors.seek(0)
            last_line = self._errors.read().decode(errors="replace").strip().rpartition("\n")[2]
            self._errors.close()
            self._pipe.close()
            self._statuses = {}
            while self._meshes:
                self._meshes.popitem()[1].has_failed = True
            try:
                if has_answered:
                    self._start_child(addresses.listen_at(self._address))
            except OSError as error:
                has_answered, last_line = False, str(error)
            if not has_answered:
                self.refusal = (
                    f"the process that connects the hosts has ended ({last_line}): start this host again"
                )
                return False
            for order in sorted(self._standing.values(), key=lambda each: each[0] != "start"):
                self.send(*order)
            return True


class _Mesh(Mesh):
    def __init__(self, network: LiveNetwork, token: str) -> None:
        self._network, self._token = network, token
        self.in_flight: deque[Transfer] = deque()

    def exchange(self, messages: Sequence[bytes], sizes: Sequence[int]) -> Transfer:
        self.in_flight.append(transfer := Transfer())
        self._network.send("exchange", self._token, list(messages), list(sizes))
        return transfer

    def close(self) -> None:
        self._network.forget(self._token)
