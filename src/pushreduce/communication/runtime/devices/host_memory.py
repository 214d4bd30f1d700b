"""The `HostGroup` of a real host: shared memory, a barrier, and sums between the host's GPUs that bypass Horovod.

The shared memory is a file in /dev/shm, which is unlinked as soon as every rank has mapped it. The system thus frees it
with the last tensor or process, however that ends. An MPI window would not work, because it must be freed before MPI is
finalised, while the parameters are still views of it. This module does not use MPI directly.

Each host that acts as one worker gets its own torch process group, so the default group remains free for the user. On
CPUs the group uses gloo, which lets tests run the surrounding code. NCCL runs on a separate stream from Horovod's NCCL
operations. With a single queue for all streams (CUDA_DEVICE_MAX_CONNECTIONS=1), the two cannot overlap.
"""

from __future__ import annotations

import os
import shutil
import socket
import tempfile
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from pushreduce.communication.interface.communicator import DeviceGroup, HostGroup
from pushreduce.communication.runtime.health import shutdown

_DIRECTORY = "/dev/shm"

_LOOPBACK = "127.0.0.1"
_SELF_TEST_TIMEOUT = timedelta(minutes=1)
"""Applies only to the self-test, where unreachable devices often hang. Later sums may wait for a step's computation."""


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

    def obstacle_to_averages(self, device: torch.device, num_bytes: int) -> str:
        if device.type == "cuda":
            gpus = self._allgather(str(torch.cuda.get_device_properties(device).uuid))
            if len(set(gpus)) < len(gpus):
                return "two ranks share a GPU"
            return "" if dist.is_nccl_available() else "torch has no NCCL"
        if os.access(_DIRECTORY, os.W_OK) and shutil.disk_usage(_DIRECTORY).free >= num_bytes:
            return ""
        return f"a host's {_DIRECTORY} has less than {num_bytes / 2**20:.0f} MiB free (docker run --shm-size)"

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
            "run --shm-size), or name an algorithm and use --worker process"
        )
    finally:
        os.close(descriptor)
    return path, ""


class HostDevices(DeviceGroup):
    """A `DeviceGroup` over a torch process group. All ranks of the host must create it together.

    NCCL connects lazily, so the constructor tests every operation that will be used. If only one rank fails, the others
    are stuck inside NCCL and cannot be notified. The failing rank therefore prints one line and aborts with exit code
    2.

    Args:
        host: the ranks of this host.
        scratch: a tensor on this rank's device, as large as those that will be summed. It is overwritten.

    Raises:
        ValueError: on all ranks, if torch has no backend for this type of device.
    """

    def __init__(self, host: HostGroup, scratch: torch.Tensor) -> None:
        kind = scratch.device.type
        if (
            not dist.is_available()
            or kind not in ("cuda", "cpu")
            or (kind == "cuda" and not dist.is_nccl_available())
        ):
            raise ValueError(
                f"--worker host: this torch cannot average between devices of type {kind}: use --device cpu"
            )
        self._host, self._device = host, scratch.device
        try:
            self._group = _new_group(kind, open_store(host), host)
            problem = self._self_test(scratch)
        except RuntimeError as error:
            problem = " ".join(str(error).split()) or type(error).__name__
        if problem:
            shutdown.abort(
                f"error: the {host.size} {kind} devices of a host cannot average ({problem}): set NCCL_DEBUG=INFO for "
                "details, or name an algorithm and use --worker process",
                shutdown.BAD_INPUT,
            )
        shutdown.before_shut_down(self.close)

    def _self_test(self, scratch: torch.Tensor) -> str:
        """Tests an all-reduce and a broadcast, and returns a description of the problem, or ""."""
        self._host.barrier()
        self._group.allreduce(scratch.fill_(1), timeout=_SELF_TEST_TIMEOUT).wait()
        if not bool((scratch == self._host.size).all()):
            return f"a sum of {self._host.size} ones gave {scratch.min().item()} to {scratch.max().item()}"
        self._group.broadcast(scratch.fill_(self._host.rank + 1), 0, timeout=_SELF_TEST_TIMEOUT).wait()
        return "" if bool((scratch == 1).all()) else "a broadcast did not arrive"

    def sum_in_place(self, tensor: torch.Tensor) -> None:
        self._host.barrier()
        self._group.allreduce(tensor).wait()

    def broadcast(self, tensor: torch.Tensor) -> None:
        self._group.broadcast(tensor, 0).wait()

    def close(self) -> None:
        group, self._group = self._group, None
        if group is None:
            return
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)
            self._host.barrier()  # After this, all data that other ranks wait for has been sent.
            group.abort()
        self._host.barrier()  # After this, no rank uses the first rank's store.


def open_store(host: HostGroup) -> dist.Store:
    """Returns a store on a free local port, which the host's first rank passes to the others."""
    port = host.shared(1, torch.int64)
    if host.rank > 0:
        host.barrier()
        return dist.TCPStore(_LOOPBACK, int(port), host.size, is_master=False)
    # By default, the store would listen on all interfaces and accept any client.
    store_socket = socket.create_server((_LOOPBACK, 0))
    port.fill_(store_socket.getsockname()[1])
    store = dist.TCPStore(
        _LOOPBACK,
        int(port),
        host.size,
        is_master=True,
        wait_for_workers=False,
        master_listen_fd=store_socket.detach(),
    )
    host.barrier()
    return store


def _new_group(kind: str, store: dist.Store, host: HostGroup) -> Any:
    """Returns a raw torch backend. It is typed as Any because torch's type hints omit some of its methods."""
    if kind == "cuda":
        return dist.ProcessGroupNCCL(store, host.rank, host.size, dist.ProcessGroupNCCL.Options())
    return dist.ProcessGroupGloo(store, host.rank, host.size)
