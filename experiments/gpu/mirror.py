"""A process group of two ranks in one process. The second is a mirror, which sends whatever the first does.

Like NCCL, it works on a stream of its own. A call keeps that stream busy for as long as the link needs for its bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import cache
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _create_work_from_future

from pushreduce.communication.interface.clock import WallClock
from pushreduce.communication.interface.stages import Hosts

_LATENCY_SECONDS = 100e-6


class Mirror(dist.ProcessGroup):
    """The group, which is also its own backend."""

    def __init__(self, device: torch.device) -> None:
        super().__init__(0, 2)
        self.bytes_per_second = float("inf")
        self.bytes_sent = 0
        self._device = device
        self._stream = torch.cuda.Stream(device, priority=-1)
        self._pending: dict[str, torch.Tensor] = {}

    def getBackendName(self) -> str:  # noqa: N802
        return "mirror"

    def _get_backend(self, device: torch.device) -> Mirror:
        return self

    def allreduce(self, tensors: Sequence[torch.Tensor], options: Any = None) -> Any:
        return self._transfer(tensors, tensors[0].nbytes, lambda: tensors[0].mul_(2))

    def broadcast(self, tensors: Sequence[torch.Tensor], options: Any = None) -> Any:
        return self._transfer(tensors, 0, lambda: None)

    def _start_coalescing(self) -> None:
        self._pending = {}

    def send(self, tensors: Sequence[torch.Tensor], peer: int, tag: int) -> None:
        self._pending["sent"] = tensors[0]

    def recv(self, tensors: Sequence[torch.Tensor], peer: int, tag: int) -> None:
        self._pending["received"] = tensors[0]

    def _end_coalescing(self) -> Any:
        sent, received = self._pending.pop("sent"), self._pending.pop("received")
        return self._transfer([received], sent.nbytes, lambda: received.copy_(sent))

    @torch.inference_mode()  # Only this mode may write to tensors that were created in it.
    def _transfer(self, results: Sequence[torch.Tensor], num_bytes: int, arrive: Callable[[], object]) -> Any:
        self.bytes_sent += num_bytes
        is_on_gpu = results[0].is_cuda
        future: Any = torch.futures.Future(devices=[self._device] if is_on_gpu else [])
        if is_on_gpu:
            self._stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(self._stream) if is_on_gpu else nullcontext():
            if is_on_gpu and (seconds := num_bytes / self.bytes_per_second):
                torch.cuda._sleep(int((seconds + _LATENCY_SECONDS) * cycles_per_second()))
            arrive()
            future.set_result(list(results))
        return _create_work_from_future(future)


@cache
def cycles_per_second() -> float:
    """Returns the rate of the clock by which a GPU sleeps. Call it first when the GPU is warm."""
    start, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    torch.cuda._sleep(10**8)
    start.record()
    torch.cuda._sleep(10**8)
    end.record()
    end.synchronize()
    return 1e11 / start.elapsed_time(end)


def start(device: torch.device) -> Mirror:
    """Makes a mirror the default group, which pushreduce's hook takes for NCCL between two hosts."""
    from pushreduce.gradients.hooks import compression_hook

    mirror = Mirror(device)
    dist.Backend.register_backend("ncclmirror", lambda *_: mirror, devices=["cpu", "cuda"])
    dist.init_process_group("ncclmirror", rank=0, world_size=2, store=dist.HashStore())
    # With fixed bits, the hook needs its own connections only to find the hosts.
    found = SimpleNamespace(rank=0, size=2, clock=WallClock(), hosts=Hosts("ab", 0))
    compression_hook.GlooAveraging = lambda *_: found
    return mirror
