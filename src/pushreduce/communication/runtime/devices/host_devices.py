"""Sums and broadcasts between the GPUs of one host with NCCL, bypassing Horovod's queue.

Each host that acts as one worker gets its own torch process group, so the default group remains free for the user. On
CPUs the group uses gloo, which lets tests run the surrounding code. NCCL runs on a separate stream from Horovod's NCCL
operations. With a single queue for all streams (CUDA_DEVICE_MAX_CONNECTIONS=1), the two cannot overlap.
"""

from __future__ import annotations

import socket
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from pushreduce.communication.interface.communicator import DeviceGroup, HostGroup
from pushreduce.communication.runtime.health import shutdown

_LOOPBACK = "127.0.0.1"
_SELF_TEST_TIMEOUT = timedelta(minutes=1)
"""Applies only to the self-test, where unreachable devices often hang. Later sums may wait for a step's computation."""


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
            self._group = _new_group(kind, _open_store(host), host)
            problem = self._self_test(scratch)
        except RuntimeError as error:
            problem = " ".join(str(error).split()) or type(error).__name__
        if problem:
            shutdown.abort(
                f"error: the {host.size} {kind} devices of a host cannot average ({problem}): set NCCL_DEBUG=INFO for "
                "details, or use --worker process",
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


def _open_store(host: HostGroup) -> dist.Store:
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
