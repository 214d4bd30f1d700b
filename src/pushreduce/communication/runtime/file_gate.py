"""The gate that a rank under `--ddp` passes before a collective call, once its host's files are on all others.

While nothing has changed, passing it takes one system call. The rank looks at the kernel's queue of notifications, and
then at a flag that the agent raises before it takes any from there.
"""

from __future__ import annotations

import mmap
import os
import select
import socket
import struct
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from importlib.util import source_from_cache

REQUEST = struct.Struct("<BHQQ")
"""What a rank wants from its agent, the rank's index on its host, and the device and inode of any file."""
ATTACH, PASS, PASS_AND_COUNT, OPEN, REWRITE = range(5)
_POLL_SECONDS = 0.1
_SECONDS_TO_MAP = 1.0
"""The time within which a memory map exists after a rank has noted that it will make one."""
_HAS_CHANGES, _HAS_OUTDATED_FILES, _MAPPED_AT, _LOOKED_AT, _COPYING, _NUM_PASSES, _FIRST_COUNT = range(7)


class Board:
    """The numbers that an agent and its ranks share in memory."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._numbers = memoryview(mmap.mmap(descriptor, 0)).cast("d")

    @classmethod
    def create(cls, num_ranks: int) -> Board:
        with tempfile.TemporaryFile(buffering=0) as file:
            file.write(bytes(struct.calcsize("d") * (_FIRST_COUNT + num_ranks)))
            return cls(os.dup(file.fileno()))

    @property
    def has_changes(self) -> bool:
        """Whether the agent knows of a change that another host may lack."""
        return bool(self._numbers[_HAS_CHANGES])

    @has_changes.setter
    def has_changes(self, value: bool) -> None:
        self._numbers[_HAS_CHANGES] = value

    @property
    def has_outdated_files(self) -> bool:
        return bool(self._numbers[_HAS_OUTDATED_FILES])

    @has_outdated_files.setter
    def has_outdated_files(self, value: bool) -> None:
        self._numbers[_HAS_OUTDATED_FILES] = value

    @property
    def looked_at(self) -> float:
        """The time at which the agent has last looked for the script's memory maps."""
        return self._numbers[_LOOKED_AT]

    @looked_at.setter
    def looked_at(self, value: float) -> None:
        self._numbers[_LOOKED_AT] = value

    @property
    def has_new_map(self) -> bool:
        """Whether the script may have mapped a file for writing since then, which causes no notification."""
        return self._numbers[_MAPPED_AT] + _SECONDS_TO_MAP > self.looked_at

    def note_map(self) -> None:
        self._numbers[_MAPPED_AT] = time.monotonic()

    @property
    def is_copying(self) -> bool:
        """Whether a file is on its way to or from this host."""
        return self._numbers[_COPYING] < 0

    @is_copying.setter
    def is_copying(self, value: bool) -> None:
        # One number holds a running or a stopped clock, so that no rank can read half of a change.
        if value != self.is_copying:
            self._numbers[_COPYING] += -time.monotonic() if value else time.monotonic()

    @property
    def copying_seconds(self) -> float:
        """The time for which that has been so."""
        number = self._numbers[_COPYING]
        return number + time.monotonic() if number < 0 else number

    @property
    def num_passes(self) -> int:
        """A number that grows with the script's backward passes, and so stands still while it saves."""
        return int(self._numbers[_NUM_PASSES])

    def count_pass(self) -> None:
        self._numbers[_NUM_PASSES] += 1

    @property
    def num_calls(self) -> int:
        """The number of calls over all ranks that every rank of this host has reached."""
        return int(min(self._numbers[_FIRST_COUNT:]))

    def count_call(self, local_rank: int) -> int:
        """Notes that a rank has reached its next call over all ranks, and returns that call's number."""
        self._numbers[_FIRST_COUNT + local_rank] += 1
        return int(self._numbers[_FIRST_COUNT + local_rank])


EDITED_CODE = (".py", ".sh", ".ipynb", "Makefile", "makefile")
"""The endings of the files that users edit during a job, and that their editors read. Only a rank's reading counts."""


def identity_of(path: str | os.PathLike[str]) -> tuple[int, int]:
    """Returns the device and the inode of a file."""
    facts = os.stat(path)
    return facts.st_dev, facts.st_ino


def stand_in_for(identity: tuple[int, int], socket_path: str) -> str:
    """Returns the file that an agent keeps while the ranks must ask before they open another one."""
    return f"{socket_path}-{identity[0]}-{identity[1]}"


def _is_of_module(source: str) -> bool:
    files = (getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values()))
    return os.path.realpath(source) in (os.path.realpath(file) for file in files if isinstance(file, str))


class FileGate:
    """A rank's side of the gate. Any thread may use it.

    Args:
        while_waiting: Is called regularly during a wait. It may end the process.
    """

    def __init__(self, socket_path: str, local_rank: int, while_waiting: Callable[[], object]) -> None:
        self._socket_path = socket_path
        self._local_rank = local_rank
        self._while_waiting = while_waiting
        with self._ask(ATTACH) as connection:
            _, (self._notifications, board), _, _ = socket.recv_fds(connection, 1, 2)
        os.set_inheritable(self._notifications, False)
        os.set_inheritable(board, False)
        self.board = Board(board)
        self.board.note_map()  # The script may have made some already.

    def is_open(self) -> bool:
        """Returns whether all hosts have what this one has written so far."""
        poller = select.poll()
        poller.register(self._notifications, select.POLLIN)
        return not (poller.poll(0) or self.board.has_new_map or self.board.has_changes)

    def count_call(self) -> None:
        """Passes the open gate before a call over all ranks."""
        self.board.count_call(self._local_rank)

    def wait(self, request: int, identity: tuple[int, int] = (0, 0)) -> None:
        """Waits until all hosts have what this one has written, or until the agent allows the opening of a file."""
        with self._ask(request, identity) as connection:
            connection.settimeout(_POLL_SECONDS)
            while True:
                with suppress(TimeoutError):
                    if connection.recv(1):
                        return
                    raise ConnectionError("pushreduce run has ended")
                self._while_waiting()

    def before_opening(self, opened: object, _mode: object, flags: int) -> None:
        """Handles the audit event "open". If that would use an outdated file's content, the agent ends the job."""
        if not self.board.has_outdated_files or flags & (os.O_APPEND | os.O_EXCL):
            return
        if not isinstance(opened, (str, bytes, os.PathLike)):
            return
        path = os.fsdecode(opened)
        is_import = path.endswith(".pyc")  # An import always tries the compiled file first.
        try:
            identity = identity_of(source_from_cache(path) if is_import else path)
        except OSError, ValueError:
            return
        is_marked = os.path.exists(stand_in_for(identity, self._socket_path))
        # Tracebacks and compilers read the source of a running module, for which the earlier version is right.
        if is_marked and (is_import or not _is_of_module(path)):
            self.wait(REWRITE if flags & os.O_TRUNC else OPEN, identity)

    def before_mapping(self, descriptor: int, _length: int, access: int, _offset: int) -> None:
        """Handles the audit event "mmap.__new__"."""
        if descriptor >= 0 and access in (mmap.ACCESS_DEFAULT, mmap.ACCESS_WRITE):
            self.board.note_map()

    def _ask(self, request: int, identity: tuple[int, int] = (0, 0)) -> socket.socket:
        """Sends a request on a connection of its own, so that an interrupted wait leaves no answer behind."""
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(None)  # The script may have set a default.
        connection.connect(self._socket_path)
        connection.sendall(REQUEST.pack(request, self._local_rank, *identity))
        return connection
