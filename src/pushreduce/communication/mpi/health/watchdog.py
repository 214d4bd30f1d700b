"""Beside the ranks of a host, a process that notices when a rank or another host is lost, says so, and ends the job.

MPI alone may wait for ever for a host that has vanished, and a launcher that ends the other ranks names none. A lost
process closes its connection; how a lost host is found is `heartbeat.py`'s, which makes the connections and starts this
program. It needs the standard library only, and sleeps nearly all the time.

A process and no thread, since a rank inside a collective may hold its interpreter's lock for ever. It has a session of
its own, so that it outlives what launchers kill, and its ranks' standard error, whose end they wait for: so what it
says arrives.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn, cast

OVER, LOST = b"o", b"l"
"""Said over a connection: the job ends in order, or has told why it does not; a rank is lost, which has been told."""
_SECONDS_TO_END = 3
"""Of a launcher whose ranks have gone."""
_SECONDS_TO_FORWARD = 0.5
"""Launchers drop what they have not yet read when the first ranks are gone."""
_SECONDS_BETWEEN_LOOKS = 0.02
"""At the ranks of a host that has several. A killed one gives its memory back before it closes its connection; a rank
that reads from that memory fails at once, and on a busy machine its connection may close first."""
_KILLED = "killed, or crashed: dmesg there tells whether memory ran out"


@dataclass(frozen=True)
class Watched:
    """What ends with one connection: a rank of this host, or another host."""

    host: str
    ranks: Sequence[int]
    pid: int | None
    """Of a rank of this host."""
    is_announced: bool = True
    """False: another watchdog tells of its loss."""


class Watchdog:
    """The watch of one host.

    Args:
        watched: by its connection.
        silence_seconds: after which a connection to another host ends.
        launchers: processes of this host's that wait for the ranks, and may wait for ever for a lost host's.
    """

    def __init__(
        self, watched: dict[socket.socket, Watched], silence_seconds: float, launchers: Sequence[int]
    ) -> None:
        self._watched, self._silence_seconds = watched, silence_seconds
        self._ranks = {each.pid: _started(each.pid) for each in watched.values() if each.pid is not None}
        self._launchers = {pid: _started(pid) for pid in launchers}
        self._selector = selectors.DefaultSelector()
        for connection in watched:
            self._selector.register(connection, selectors.EVENT_READ)

    def run(self) -> NoReturn:
        """Until the end of the job, whichever it is."""
        message, lost, why = self.wait()
        if message:
            self._end(message)
        if lost.is_announced:
            are = f"rank {lost.ranks[0]} on {lost.host} is"
            if len(lost.ranks) > 1:
                are = f"ranks {', '.join(map(str, lost.ranks))} on {lost.host} are"
            announcement = (
                f"error: {are} gone ({why}); all others end: start again, src/train.py with --resume\n"
            )
            with suppress(OSError):  # nobody is left to read it
                os.write(2, announcement.encode())
        self._end(LOST)

    def wait(self) -> tuple[bytes, Watched, str]:
        """What happens first: what is said by whom; or nothing, who is lost, and why."""
        local = {connection: each.pid for connection, each in self._watched.items() if each.pid is not None}
        while True:
            # On a busy machine there may be more by now: others fail for want of the lost one, or the launcher has
            # ended them. epoll tells first what happened first.
            events = self._selector.select(_SECONDS_BETWEEN_LOOKS if len(local) > 1 else None)
            first = cast(socket.socket, events[0][0].fileobj) if events else None
            killed = _killed_alone(local) if first is None or first in local else None
            if killed is not None and killed is not first:
                return b"", self._watched.pop(killed), _KILLED
            if first is not None:
                message, why = self._hear(first)
                return message, self._watched.pop(first), why

    def _hear(self, connection: socket.socket) -> tuple[bytes, str]:
        """What is said over it; or nothing, and why nothing will be."""
        try:
            return connection.recv(1), _KILLED
        except ConnectionError:
            return b"", _KILLED
        except OSError:  # a time-out, or no route to it
            silence = f"no sign of life at {socket.gethostname()} for {self._silence_seconds:g} s"
            return b"", f"{silence}: see whether both hosts are up, and the network between them"

    def _end(self, message: bytes) -> NoReturn:
        for connection in self._watched:
            with suppress(OSError):  # it is at its end, too
                connection.send(message)
        if message == LOST:
            # Silent first, or each would tell at length that it cannot reach what is gone.
            _signal(self._ranks, signal.SIGSTOP)
            time.sleep(_SECONDS_TO_FORWARD)
            _signal(self._ranks, signal.SIGKILL)
            os.close(2)  # launchers wait for that
            if self._launchers:
                time.sleep(_SECONDS_TO_END)
            for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGKILL):  # the second means it, to most
                if _signal(self._launchers, number):
                    time.sleep(1)
        os._exit(0)


def _started(pid: int) -> str:
    """When this process started, in ticks since the system did; "": there is none."""
    return _stat(pid, 22)


def _killed_alone(pids: Mapping[socket.socket, int]) -> socket.socket | None:
    """Of the process that SIGKILL is ending while all others are well, so not by a launcher that cleans up."""
    statuses = {connection: _stat(pid, 52) for connection, pid in pids.items()}  # as `wait` will tell them
    ending = [connection for connection, status in statuses.items() if status != "0"]
    return ending[0] if len(ending) == 1 and statuses[ending[0]] == str(signal.SIGKILL.value) else None


def _stat(pid: int, field: int) -> str:
    """By its number in proc_pid_stat(5), from 3 on; "": there is no such process."""
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as file:
            return file.read().rpartition(")")[2].split()[field - 3]
    except OSError:
        return ""


def _signal(processes: Mapping[int, str], number: int) -> bool:
    """Whether there is one of these processes left. After weeks its id may be another's, who started later.

    Args:
        processes: id -> when it started.
    """
    is_left = False
    for pid, started in processes.items():
        with suppress(ProcessLookupError, PermissionError):  # it has just ended; a launcher is another user's
            if started and _started(pid) == started:
                os.kill(pid, number)
                is_left = True
    return is_left


def main() -> NoReturn:
    """Watches what standard input names, as `heartbeat.py` writes it."""
    task: dict[str, Any] = json.load(sys.stdin)
    watched = {socket.socket(fileno=each.pop("connection")): Watched(**each) for each in task["watched"]}
    Watchdog(watched, task["silence_seconds"], task["launchers"]).run()


if __name__ == "__main__":
    main()
