"""The `HostGroup` of a real host: shared memory, a barrier, and sums between the host's GPUs that bypass Horovod.

The shared memory is a file in /dev/shm, which is unlinked as soon as every rank has mapped it. The system thus frees it
with the last tensor or process, however that ends. An MPI window would not work, because it must be freed before MPI is
finalised, while the parameters are still views of it. This module does not use MPI directly.

Each host that acts as one worker gets its own torch process group, so the default group remains free for the user. The
group uses gloo on CPUs, and wherever NCCL fails its probe. NCCL runs on a separate stream from Horovod's NCCL
operations. With a single queue for all streams (CUDA_DEVICE_MAX_CONNECTIONS=1), the two cannot overlap.
"""

from __future__ import annotations

import os
import shutil
import socket
import tempfile
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.interface.communicator import DeviceGroup, HostGroup
from pushreduce.communication.runtime.devices import nccl
from pushreduce.communication.runtime.devices.nccl_probe import Probe
from pushreduce.communication.runtime.health import shutdown

_DIRECTORY = "/dev/shm"

LOOPBACK = "127.0.0.1"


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
        self.rank = rank
        self.size = size
        self._barrier = barrier
        self._allgather = allgather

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
            probe, create = nccl_among(self.rank, self.size, open_store(self), device)
            problem = probe.find_problem(create)
            self.barrier()  # After this, no rank uses the first rank's store.
            return problem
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
            "run --shm-size). If hosts are workers, you can also name an algorithm and use --worker process"
        )
    finally:
        os.close(descriptor)
    return path, ""


class HostDevices(DeviceGroup):
    """A `DeviceGroup` over a torch process group. All ranks of the host must create it together.

    Args:
        host: the ranks of this host.
        scratch: a tensor on this rank's device.

    Raises:
        ValueError: on all ranks, if torch has no backend for this type of device.
    """

    def __init__(self, host: HostGroup, scratch: torch.Tensor) -> None:
        kind = scratch.device.type
        if not dist.is_available() or kind not in ("cuda", "cpu"):
            raise ValueError(
                f"--worker host: this torch cannot average between devices of type {kind}: use --device cpu"
            )
        self._host = host
        self._device = scratch.device
        store = open_store(host)
        self._group: Any = None
        if kind == "cuda":
            probe, create = nccl_among(host.rank, host.size, store, scratch.device)
            self._group = probe.open(create)
        self._is_nccl = self._group is not None
        if not self._is_nccl:
            options = torch_private.gloo_options(LOOPBACK, dist.constants.default_pg_timeout)
            self._group = dist.ProcessGroupGloo(
                dist.PrefixStore("gloo", store), host.rank, host.size, options
            )
        self._store = store  # The first rank's is the server.
        shutdown.before_shut_down(self.close)

    def sum_in_place(self, tensor: torch.Tensor) -> None:
        self._host.barrier()
        self._group.allreduce(tensor).wait()

    def sum_on_first(self, tensor: torch.Tensor) -> None:
        self._host.barrier()
        self._group.reduce(tensor, 0).wait()

    def broadcast(self, tensor: torch.Tensor) -> None:
        self._group.broadcast(tensor, 0).wait()

    def close(self) -> None:
        group = self._group
        self._group = None
        if group is None:
            return
        if self._is_nccl:
            torch.cuda.synchronize(self._device)
            self._host.barrier()  # After this, all data that other ranks wait for has been sent.
            group.abort()
        self._host.barrier()  # After this, no rank uses the first rank's store.


def open_store(host: HostGroup) -> dist.TCPStore:
    """Returns a store on a free local port, which the host's first rank passes to the others."""
    port = host.shared(1, torch.int64)
    if host.rank > 0:
        host.barrier()
        return dist.TCPStore(LOOPBACK, int(port), is_master=False)
    store = serve_store(LOOPBACK)
    port.fill_(store.port)
    host.barrier()
    return store


def serve_store(address: str) -> dist.TCPStore:
    """Starts a store on a free port of one address. By default, it would listen on all interfaces."""
    listener = socket.create_server(
        (address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET
    )
    port = listener.getsockname()[1]
    return dist.TCPStore(
        address, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )


def nccl_among(
    rank: int, size: int, store: dist.TCPStore, device: torch.device
) -> tuple[Probe, Callable[[str], Any]]:
    """Returns a probe of the host's GPUs, and the function that creates their groups."""
    nccl.stay_on_host()

    def create(purpose: str) -> Any:
        # A connection to the store serves one call at a time, and NCCL's may never return.
        own = dist.PrefixStore(purpose, dist.TCPStore(LOOPBACK, store.port, is_master=False))
        return torch_private.new_nccl(own, rank, size, device, dist.constants.default_pg_timeout)

    return Probe(store, rank, size, device, is_local=True), create
