"""Windows of MPI, and whether there is room for their memory: all that an implementation may refuse, told in one line.

Rules that implementations impose: `Win.Allocate` and `Win.Allocate_shared` only (memory of one's own loses data on
some), and MPI does not ask whether a host's shared memory has room. Owns no layout: see `window_memory.py` and
`vector_windows.py`.
"""

from __future__ import annotations

import ctypes
import errno
import math
import mmap
import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import mpi4py
import numpy as np

mpi4py.rc.initialize = False  # whoever makes a mailbox has started MPI, with what it needs in the environment
from mpi4py import MPI  # noqa: E402

_SHARED_MEMORY = Path("/dev/shm")
_MAX_PROBLEM_BYTES = 400
_MADV_POPULATE_WRITE = 23  # of Linux, from 5.14 on; `mmap` does not name it yet


class OutOfWindowMemoryError(ValueError):
    """The windows are larger than what is left of a host's shared memory."""


def make_windows(
    communicator: MPI.Intracomm, num_bytes: int, num_counters: int, *, shared: bool
) -> tuple[MPI.Win, MPI.Win, bool]:
    """Windows (bytes, counters of int64), and whether their memory is shared; agreed upon by all ranks."""
    sizes = ((num_bytes, 1), (8 * num_counters, 8))
    in_host = communicator.Split_type(MPI.COMM_TYPE_SHARED, key=communicator.rank)
    num_ranks_here = in_host.size
    in_host.Free()
    if problem := _agree(communicator, _lack_of_room(num_ranks_here, num_bytes + 8 * num_counters)):
        raise OutOfWindowMemoryError(problem)
    is_shared = shared and num_ranks_here == communicator.size  # so it is on all ranks
    if is_shared:
        windows, problem = _try_windows(communicator, sizes, MPI.Win.Allocate_shared)
        is_shared = not problem
    if not is_shared:
        windows, problem = _try_windows(communicator, sizes, MPI.Win.Allocate)
    if problem:
        raise ValueError(problem)
    _refuse_too_much(communicator, num_ranks_here, windows)
    return windows[0], windows[1], is_shared


def _refuse_too_much(communicator: MPI.Intracomm, num_ranks_here: int, windows: Sequence[MPI.Win]) -> None:
    """Takes the windows' memory now, since others may have been promised the same; OutOfWindowMemoryError on all ranks alike."""
    is_there = num_ranks_here == 1 or all(map(_take_memory, windows))
    problem = "" if is_there else _no_room("some of it being promised to others")
    if problem := _agree(communicator, problem):
        for window in windows:
            window.Free()
        raise OutOfWindowMemoryError(problem)


def _take_memory(window: MPI.Win) -> bool:
    """Whether the system has a page for every address of this rank's window; True where it cannot be asked."""
    memory = np.asarray(window.tomemory())
    start = memory.ctypes.data // mmap.PAGESIZE * mmap.PAGESIZE
    length = memory.ctypes.data + memory.size - start
    libc = ctypes.CDLL(None, use_errno=True)
    result = libc.madvise(ctypes.c_void_p(start), ctypes.c_size_t(length), _MADV_POPULATE_WRITE)
    return result == 0 or ctypes.get_errno() not in (errno.EFAULT, errno.ENOMEM)


def _try_windows(
    communicator: MPI.Intracomm, sizes: Iterable[tuple[int, int]], make: Callable[..., MPI.Win]
) -> tuple[list[MPI.Win], str]:
    """A window for each (bytes, unit), and what is wrong with one of them, or ""; the same on all ranks."""
    windows = []
    info = MPI.Info.Create()
    info.Set("alloc_shared_noncontig", "true")  # every rank's memory in pages of its own
    for num_bytes, unit in sizes:
        problem, window = "", MPI.WIN_NULL
        try:
            window = make(num_bytes, unit, info, communicator)
        except MPI.Exception as error:
            problem = f"a window of {num_bytes} bytes cannot be made ({error.error_string})"
        else:
            if window.model != MPI.WIN_UNIFIED:
                problem = "windows hold two copies of their memory (they are not MPI_WIN_UNIFIED)"
        windows.append(window)
        if problem := _agree(communicator, problem):
            for earlier in windows[:-1]:
                earlier.Free()
            windows = [MPI.WIN_NULL] * 2
            break
    info.Free()
    return windows, problem


def _lack_of_room(num_ranks: int, num_bytes: int) -> str:
    """What is wrong with the host's shared memory for windows of `num_bytes` on each of its `num_ranks`, or "".

    MPI does not ask: where there is no room the first write ends the process, by a bus error.
    """
    if num_ranks == 1 or not _SHARED_MEMORY.is_dir():
        return ""
    free, needed = free_bytes(_SHARED_MEMORY), num_ranks * num_bytes
    if free >= needed:
        return ""
    return _no_room(f"{needed / 2**20:.0f} MiB, and {free / 2**20:.0f} MiB are left")


def _no_room(needed: str) -> str:
    return (
        f"the messages of the ranks on {MPI.Get_processor_name()} need more of its {_SHARED_MEMORY} than there is, "
        f"{needed}: enlarge it (docker run --shm-size), or use fewer ranks a host"
    )


def free_bytes(directory: Path) -> float:
    """Of the file system that a directory is in; infinity where it has no limit of its own."""
    status = os.statvfs(directory)
    return status.f_bavail * status.f_frsize if status.f_blocks else math.inf


def _agree(communicator: MPI.Intracomm, problem: str) -> str:
    """The first rank's problem, or ""; the same on all ranks."""
    problems = np.empty(communicator.size, f"S{_MAX_PROBLEM_BYTES}")
    own = np.array([problem.encode()], problems.dtype)
    communicator.Allgather([own, MPI.BYTE], [problems, MPI.BYTE])
    return next(filter(None, problems), b"").decode(errors="replace")
