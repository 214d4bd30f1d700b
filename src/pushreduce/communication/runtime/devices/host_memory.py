"""The `HostGroup` of a real host: shared memory, a barrier, and the host's GPUs (`host_devices.py`).

The shared memory is a file in /dev/shm, which is unlinked as soon as every rank has mapped it. The system thus frees it
with the last tensor or process, however that ends. An MPI window would not work, because it must be freed before MPI is
finalised, while the parameters are still views of it. This module does not use MPI directly.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from pushreduce.communication.interface.communicator import DeviceGroup, HostGroup
from pushreduce.communication.runtime.devices.host_devices import HostDevices

_DIRECTORY = "/dev/shm"


class HostMemory(HostGroup):
    """A `HostGroup` over a memory-mapped file.

    Args:
        rank, size: the local rank and the number of ranks on this host.
        barrier: a barrier of those ranks. It must also be a memory barrier, as MPI's messages within a host are.
        allgather: gathers a small object from those ranks.
    """

    def __init__(
        self,
        rank: int,
        size: int,
        *,
        barrier: Callable[[], None],
        allgather: Callable[[Any], list[Any]],
    ) -> None:
        self.rank, self.size = rank, size
        self._barrier, self._allgather = barrier, allgather

    def barrier(self, num_bytes: int = 0) -> None:
        if self.size > 1:
            self._barrier()

    def shared(self, num_elements: int, dtype: torch.dtype) -> torch.Tensor:
        if self.size == 1:
            return torch.empty(num_elements, dtype=dtype, device="cpu")
        path, problem = _new_file(num_elements * dtype.itemsize) if self.rank == 0 else ("", "")
        path, problem = self._allgather((path, problem))[0]
        memory = None
        if not problem:
            try:
                os.stat(path)  # `from_file` would create a missing file.
                memory = torch.from_file(path, shared=True, size=num_elements, dtype=dtype)
            except (OSError, RuntimeError) as error:
                problem = (
                    f"a rank cannot map its host's shared memory ({error}): give all ranks of the host the same "
                    f"{_DIRECTORY}"
                )
        problems = self._allgather(problem)
        if self.rank == 0:
            with suppress(FileNotFoundError):
                os.unlink(path)
        if any(problems):
            raise ValueError(next(filter(None, problems)))
        assert memory is not None
        return memory

    def on_devices(self, scratch: torch.Tensor) -> DeviceGroup:
        return HostDevices(self, scratch)


def _new_file(num_bytes: int) -> tuple[str, str]:
    """Creates a file with allocated memory, and returns (path, "") or, on failure, ("", error message)."""
    try:
        descriptor, path = tempfile.mkstemp(prefix="pushreduce-", dir=_DIRECTORY)
    except OSError as error:
        return "", f"{_DIRECTORY} cannot be written ({error.strerror}): mount a tmpfs there"
    try:
        # Otherwise a lack of memory would cause a bus error later.
        os.posix_fallocate(descriptor, 0, num_bytes)
    except OSError as error:
        os.unlink(path)
        return "", (
            f"{_DIRECTORY} has no space for another {num_bytes / 2**20:.0f} MiB ({error.strerror}): enlarge it (docker "
            "run --shm-size), or use --worker process"
        )
    finally:
        os.close(descriptor)
    return path, ""
