"""Averages among the ranks of a process group that a script has started itself. It needs no job of pushreduce's."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, cached_property
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.clock import Clock, WallClock
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.host_average import average_in_stages
from pushreduce.communication.interface.stages import Hosts, Stage, Stages, WhenDone
from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat
from pushreduce.communication.runtime import stage_threads
from pushreduce.communication.runtime.devices.nccl_stages import NcclStages
from pushreduce.communication.runtime.waiting import FOREVER
from pushreduce.communication.torch_distributed import bootstrap, codec


class GroupAveraging(Averaging):
    """Averages through the group itself where that is best, and otherwise through `beside`.

    All ranks must start the same averages in the same order, also relative to their other calls in the group.

    Args:
        beside: other connections among the same ranks, for messages in host memory.
    """

    def __init__(self, group: dist.ProcessGroup, beside: Averaging) -> None:
        self._group = group
        self._beside = beside
        self._backends = backends_of(group)
        self._nccl: dict[torch.device, NcclStages] = {}
        self.rank = beside.rank
        self.size = beside.size
        self.clock = beside.clock

    @property
    def hosts(self) -> Hosts:
        return self._beside.hosts

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> Handle:
        # Gloo's ring over several ranks of each host would nearly double the bytes on the link.
        suits_group = self._has_nccl(buffer) or self.hosts.count == self.size
        if buffer.device.type not in self._backends or not suits_group:
            return self._beside.average_async(buffer, name, out=out)
        # DDP multiplies by this factor before it sums, so the mean has the same bits as DDP's.
        share = torch.mul(buffer, 1 / self.size, out=out)
        return GroupHandle(self._group.allreduce([share]), lambda: share)

    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> Handle:
        if not self._has_nccl(values):
            return self._beside.run_stages_async(values, name, stages)
        device = values.device
        if device not in self._nccl:
            self._nccl[device] = NcclStages(torch_private.backend_of(self._group, device), device)
        computed = torch.cuda.current_stream(device).record_event()
        return _StreamHandle(values, self._nccl[device].queue(stages, computed))

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle:
        dtype = self._dtype_for_nccl(buffer, wire_format)
        if dtype is None:
            return self._beside.average_compressed_async(buffer, name, wire_format, out=out)
        share = self._take_share(buffer, dtype)
        return GroupHandle(self._group.allreduce([share]), lambda: out.copy_(share))

    def average_deferred_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, mean: DeferredMean
    ) -> Handle:
        dtype = self._dtype_for_nccl(buffer, wire_format)
        if dtype is None:
            return self._beside.average_deferred_async(buffer, name, wire_format, mean)
        share = self._take_share(buffer, dtype)
        mean.add(lambda: buffer.copy_(share))
        return GroupHandle(self._group.allreduce([share]), lambda: buffer)

    def _has_nccl(self, buffer: torch.Tensor) -> bool:
        return self._backends.get(buffer.device.type, "").startswith("nccl")

    def _dtype_for_nccl(self, buffer: torch.Tensor, wire_format: WireFormat) -> torch.dtype | None:
        """Returns the 16-bit type in which NCCL can sum a message, or None. Gloo would sum it much more slowly."""
        return (
            wire_format.dtype if self._has_nccl(buffer) and isinstance(wire_format, HalfPrecision) else None
        )

    def _take_share(self, buffer: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Returns this rank's rounded part of the mean, and leaves its errors in `buffer`. The sum's are lost."""
        share = torch.div(buffer, self.size, out=torch.empty_like(buffer, dtype=dtype))
        buffer.sub_(share, alpha=self.size)
        return share


class GroupHandle:
    """An all-reduce of torch's. With NCCL, only the current stream waits for it, and not the CPU."""

    def __init__(self, work: Any, result: Callable[[], torch.Tensor]) -> None:
        self._work = work
        self._result = cache(result)

    def done(self) -> bool:
        return bool(self._work.is_completed())

    def wait(self) -> torch.Tensor:
        self._work.wait()
        return self._result()

    def when_done(self, callback: WhenDone) -> None:
        def pass_on(future: torch.futures.Future[Any]) -> None:
            try:
                future.value()
            except RuntimeError as error:
                callback(error)
            else:
                callback(None)

        self._work.get_future().add_done_callback(pass_on)


class _StreamHandle:
    """An average that has been queued on a stream. Only the current stream waits for it, and not the CPU."""

    def __init__(self, mean: torch.Tensor, stream: torch.cuda.Stream) -> None:
        self._mean = mean
        self._stream = stream
        self._end = stream.record_event()

    def done(self) -> bool:
        return bool(self._end.query())

    def wait(self) -> torch.Tensor:
        torch.cuda.current_stream(self._mean.device).wait_event(self._end)
        return self._mean

    def when_done(self, callback: WhenDone) -> None:
        with torch.cuda.stream(self._stream):
            callback(None)


class GlooAveraging(Averaging):
    """Averages in background threads, over gloo connections of its own among the ranks of a group.

    The constructor is collective. It finds the hosts, with one call in the group. The first average connects the ranks.

    Args:
        device: a device on which the group can communicate.
    """

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._group = group
        self.rank = group.rank()
        self.size = group.size()
        self.clock: Clock = WallClock()
        self.timeout = torch_private.timeout_of(group, device)
        # The store may hold the keys of other hooks, and of the ranks that torchrun has restarted.
        token = torch.tensor([secrets.randbits(62)], device=device)
        group.broadcast(token, 0).wait()
        self._store = store = dist.PrefixStore(f"pushreduce {int(token)}", torch_private.store_of(group))
        own = bootstrap.own_greeting(bootstrap.host_of(store))
        store.set(f"greeting/{self.rank}", codec.encode(own))  # type: ignore[arg-type]
        self._greetings = [codec.decode(store.get(f"greeting/{rank}")) for rank in range(self.size)]

    @cached_property
    def hosts(self) -> Hosts:
        return Hosts([greeting.machine for greeting in self._greetings], self.rank)

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> Handle:
        return average_in_stages(self, buffer, name, out)

    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> Handle:
        gloo = self._gloo

        def transfer(name: str, stage: Stage) -> None:
            began_at = self.clock.now()
            try:
                stage_threads.transfer_by_gloo(gloo, range(self.size), self.timeout, name, stage)
            except RuntimeError as error:
                if self.clock.now() - began_at < (seconds := self.timeout.total_seconds()) / 2:
                    raise
                raise dist.DistBackendError(
                    f"rank {self.rank} has waited {seconds:g} s for the other ranks' gradients: give all ranks the "
                    "same number of steps, or give the process group a longer timeout"
                ) from error

        computed = stage_threads.sleeping_event(values.device)
        return _ThreadHandle(
            values, stage_threads.run_in_threads(name, stages, values.device, transfer, computed)
        )

    @cached_property
    def _gloo(self) -> Any:
        """The connections. The first use is collective."""
        options: Any = self.timeout
        # A script's own gloo group shows that gloo's choice of an address works. It is often a loopback otherwise.
        if "gloo" not in backends_of(self._group).values():
            options = torch_private.gloo_options(
                bootstrap.choose_addresses(self._greetings)[self.rank], options
            )
        gloo = dist.ProcessGroupGloo(dist.PrefixStore("gloo", self._store), self.rank, self.size, options)
        torch_private.set_timeout(gloo, FOREVER)
        return gloo


class _ThreadHandle:
    """An average that runs in background threads."""

    def __init__(self, mean: torch.Tensor, outcome: Future[None]) -> None:
        self._mean = mean
        self._outcome = outcome

    def done(self) -> bool:
        return self._outcome.done()

    def wait(self) -> torch.Tensor:
        self._outcome.result()
        return self._mean

    def when_done(self, callback: WhenDone) -> None:
        stage_threads.notify(self._outcome, callback)


def backends_of(group: dist.ProcessGroup) -> dict[str, str]:
    """Returns the group's library for each type of device, as in {"cpu": "gloo", "cuda": "nccl"}."""
    return dict(entry.split(":") for entry in dist.get_backend_config(group).split(","))
