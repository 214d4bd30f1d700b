"""Averages among the ranks of a process group that a script has started itself. It needs no job of pushreduce's."""

from __future__ import annotations

import itertools
import queue
import secrets
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from functools import cache, cached_property, partial
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.clock import Clock, WallClock
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.compressed_average import CompressedAverage, CompressedAveraging
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat
from pushreduce.communication.torch_distributed import bootstrap, codec, links
from pushreduce.communication.torch_distributed.groups import FOREVER, abort_gloo
from pushreduce.communication.torch_distributed.operations import Operation, Runner

_NUM_LANES = 2
"""The threads that take turns with the averages, so that one encodes while the other's messages are on the link."""


class GroupAveraging:
    """Averages with the group's own all-reduce where that can, and otherwise through `beside`.

    All ranks must start the same averages in the same order, also relative to their other calls in the group.

    Args:
        beside: other connections among the same ranks, for compressed messages and for devices that the group lacks.
    """

    def __init__(self, group: dist.ProcessGroup, beside: Averaging) -> None:
        self._group = group
        self._beside = beside
        self._backends = backends_of(group)
        self.rank = beside.rank
        self.size = beside.size
        self.local_rank = beside.local_rank
        self.clock = beside.clock
        self.sums_within_hosts = beside.sums_within_hosts

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> Handle:
        if buffer.device.type not in self._backends:
            return self._beside.average_async(buffer, name, out=out)
        # DDP multiplies by this factor before it sums, so the mean has the same bits as DDP's.
        share = torch.mul(buffer, 1 / self.size, out=out)
        return _GroupHandle(self._group.allreduce([share]), lambda: share)

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle:
        dtype = self._dtype_for_nccl(buffer, wire_format)
        if dtype is None:
            return self._beside.average_compressed_async(buffer, name, wire_format, out=out)
        share = self._take_share(buffer, dtype)
        return _GroupHandle(self._group.allreduce([share]), lambda: out.copy_(share))

    def average_deferred_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, mean: DeferredMean
    ) -> Handle:
        dtype = self._dtype_for_nccl(buffer, wire_format)
        if dtype is None:
            return self._beside.average_deferred_async(buffer, name, wire_format, mean)
        share = self._take_share(buffer, dtype)
        mean.add(lambda: buffer.copy_(share))
        return _GroupHandle(self._group.allreduce([share]), lambda: buffer)

    def _dtype_for_nccl(self, buffer: torch.Tensor, wire_format: WireFormat) -> torch.dtype | None:
        """Returns the 16-bit type in which NCCL can sum a message, or None. Gloo would sum it much more slowly."""
        has_nccl = self._backends.get(buffer.device.type) == "nccl"
        return wire_format.dtype if has_nccl and isinstance(wire_format, HalfPrecision) else None

    def _take_share(self, buffer: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Returns this rank's rounded part of the mean, and leaves its errors in `buffer`. The sum's are lost."""
        share = torch.div(buffer, self.size, out=torch.empty_like(buffer, dtype=dtype))
        buffer.sub_(share, alpha=self.size)
        return share


class _GroupHandle:
    """An all-reduce of torch's. With NCCL, only the current stream waits for it, and not the CPU."""

    def __init__(self, work: Any, result: Callable[[], torch.Tensor]) -> None:
        self._work = work
        self._result = cache(result)

    def done(self) -> bool:
        return bool(self._work.is_completed())

    def wait(self) -> torch.Tensor:
        self._work.wait()
        return self._result()


class GlooAveraging(CompressedAveraging):
    """Averages in background threads, over gloo connections of its own among the ranks of a group.

    All ranks must start the same averages in the same order. The first one connects them, with a call in the group.

    Args:
        device: a device on which the group can communicate.
    """

    local_rank = 0
    sums_within_hosts = False

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._group = group
        self._device = device
        self.rank = group.rank()
        self.size = group.size()
        self.clock: Clock = WallClock()
        self._turns = itertools.cycle(range(_NUM_LANES))

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> Handle:
        return self._post(
            Operation(name, "average", buffer, torch.empty_like(buffer) if out is None else out)
        )

    def _start_compressed(self, average: CompressedAverage) -> Handle:
        return self._post(Operation(average.name, "compressed average", average.buffer, average.out, average))

    def _post(self, operation: Operation) -> Handle:
        return self._lanes[next(self._turns)].post(operation)

    @cached_property
    def _lanes(self) -> list[_Lane]:
        """The threads with their connections. The first use is collective."""
        # The store may hold the keys of other hooks, and of the ranks that torchrun has restarted.
        token = torch.tensor([secrets.randbits(62)], device=self._device)
        self._group.broadcast(token, 0).wait()
        store = dist.PrefixStore(f"pushreduce {int(token)}", torch_private.store_of(self._group))
        timeout = torch_private.timeout_of(self._group, self._device)
        # A script's own gloo group shows that gloo's choice of an address works.
        address = None if "gloo" in backends_of(self._group).values() else self._choose_address(store)
        if self._device.type == "cuda":  # Torch fails if two threads make it load its linear algebra at once.
            torch.linalg.qr(torch.ones(1, 1, device=self._device))
        lanes = []
        for number in range(_NUM_LANES):
            options = timeout if address is None else torch_private.gloo_options(address, timeout)
            gloo = dist.ProcessGroupGloo(dist.PrefixStore(str(number), store), self.rank, self.size, options)
            torch_private.set_timeout(gloo, FOREVER)
            lanes.append(_Lane(gloo, timeout))
        return lanes

    def _choose_address(self, store: dist.Store) -> str:
        """Returns an address that the other ranks reach. Gloo would take that of the host's name, often a loopback."""
        own = bootstrap.own_greeting(bootstrap.host_of(store))
        store.set(f"greeting/{self.rank}", codec.encode(own))  # type: ignore[arg-type]
        greetings = [codec.decode(store.get(f"greeting/{rank}")) for rank in range(self.size)]
        return bootstrap.choose_addresses(greetings)[self.rank]


class _Lane:
    """A thread that runs operations on one gloo group, in the order in which they are posted. It ends with the lane."""

    def __init__(self, gloo: Any, timeout: timedelta) -> None:
        self.gloo = gloo
        self.timeout = timeout
        self._posted: queue.SimpleQueue[tuple[Operation, Future[None]] | None] = queue.SimpleQueue()
        # An executor's thread would keep a rank that fails during a backward pass from exiting.
        threading.Thread(target=_serve, args=(gloo, self._posted), name="averages", daemon=True).start()
        weakref.finalize(self, self._posted.put, None).atexit = False

    def post(self, operation: Operation) -> Handle:
        outcome: Future[None] = Future()
        self._posted.put((operation, outcome))
        return _LaneHandle(self, operation, outcome)


def _serve(gloo: Any, posted: queue.SimpleQueue[tuple[Operation, Future[None]] | None]) -> None:
    """Runs the posted operations until it gets None, and passes each error on to the thread that waits."""
    links.raises_failures.set(True)
    runner_for = cache(partial(_new_runner, gloo))
    while (item := posted.get()) is not None:
        operation, outcome = item
        try:
            runner_for(operation.device).run([operation])
        except Exception as error:
            outcome.set_exception(error)
        else:
            outcome.set_result(None)
        del item, operation, outcome  # They would keep the tensors alive until the next one arrives.


def _new_runner(gloo: Any, device: torch.device) -> Runner:
    """Returns a runner for one device, because a runner has one stream and a model may span several GPUs."""
    return Runner(gloo, make_nccl=lambda _: None)


class _LaneHandle:
    """An operation that has been posted to a lane."""

    def __init__(self, lane: _Lane, operation: Operation, outcome: Future[None]) -> None:
        self._lane = lane
        self._operation = operation
        self._outcome = outcome

    def done(self) -> bool:
        return self._outcome.done()

    def wait(self) -> torch.Tensor:
        seconds = self._lane.timeout.total_seconds()
        try:
            self._outcome.result(min(seconds, threading.TIMEOUT_MAX))
        except TimeoutError:
            abort_gloo(self._lane.gloo)
            raise dist.DistBackendError(
                f"rank {self._lane.gloo.rank()} has waited {seconds:g} s for the other ranks' gradients: give all "
                "ranks the same number of steps, or give the process group a longer timeout"
            ) from None
        if self._operation.failure is not None:
            raise self._operation.failure
        return self._operation.target


def backends_of(group: dist.ProcessGroup) -> dict[str, str]:
    """Returns the group's library for each type of device, as in {"cpu": "gloo", "cuda": "nccl"}."""
    return dict(entry.split(":") for entry in dist.get_backend_config(group).split(","))
