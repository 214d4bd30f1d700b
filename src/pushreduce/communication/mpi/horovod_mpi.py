"""The `Communicator` of the MPI backend. Horovod carries averages and broadcasts, and mpi4py carries small objects.

Every outstanding Horovod operation has a name. `connection.py` starts both libraries, and `runtime/health/shutdown.py`
stops them. Horovod's `synchronize` blocks inside C++, where Python's signal handlers cannot run, so every wait here
polls.
"""

from __future__ import annotations

import math
import os
import pickle
import time
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import Any, cast

import horovod.torch as hvd
import numpy as np
import torch
from horovod.common.exceptions import HorovodInternalError
from horovod.torch.mpi_ops import _allreduce_async, _broadcast_async

from pushreduce.communication.interface.averages import RING_THRESHOLD_BYTES, SEGMENT_BYTES
from pushreduce.communication.interface.communicator import HostSplit, dtype_of_sum
from pushreduce.communication.interface.errors import RankEndedError, TimeLimitError
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.locked_vectors import LockedVectors
from pushreduce.communication.interface.mailbox import Mailbox
from pushreduce.communication.interface.stages import Hosts, Stage, Stages, run_alone
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.mpi.channels import MPIByteChannel, MPISideChannel
from pushreduce.communication.mpi.collectives import horovod_thread, host_leaders
from pushreduce.communication.mpi.collectives.named_messages import NamedMessages
from pushreduce.communication.mpi.collectives.transfers import Transfers, raise_first_error
from pushreduce.communication.mpi.library import MPI
from pushreduce.communication.mpi.rma import one_sided
from pushreduce.communication.mpi.startup.mpi_settings import (
    TIME_LIMIT_VARIABLE,
    long_pause_seconds,
    time_limit_seconds,
)
from pushreduce.communication.runtime import waiting
from pushreduce.communication.runtime.devices import nccl
from pushreduce.communication.runtime.devices.host_link import HostLink
from pushreduce.communication.runtime.devices.host_memory import HostMemory
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import num_cores, this_launch
from pushreduce.communication.runtime.stage_threads import run_in_threads, sleeping_event
from pushreduce.communication.runtime.waiting import RealCommunicator, SingleRankHandle

_SECONDS_FOR_NCCL = 60


class HorovodMPI(RealCommunicator):
    """The communicator over Horovod and MPI. Create it once per process, after `connection.start()`.

    Args:
        leaders: the MPI communicator of the hosts' first ranks, for `split_by_host`. If it is None, all ranks take
            part.
    """

    def __init__(self, leaders: MPI.Intracomm | None = None) -> None:
        if leaders is None:
            self._ranks = MPI.COMM_WORLD.Dup()
            self._process_set = hvd.global_process_set
            self.local_rank, self.local_size = hvd.local_rank(), hvd.local_size()
        else:
            self._ranks = leaders
            self._process_set = host_leaders.process_set or hvd.global_process_set
            self.local_rank = 0
            self.local_size = 1
        super().__init__(self._ranks.rank, self._ranks.size)
        self.can_split_by_host = host_leaders.process_set is not None
        builds = _allgather(self._ranks, (hvd.rank(), hvd.nccl_built()))
        self._messages = NamedMessages(MPIByteChannel(self._ranks), self.rank)
        without_nccl = [rank for rank, has_nccl in builds if not has_nccl]
        mixed = "" if without_nccl else nccl.mixed_versions(_allgather(self._ranks, nccl.version()))
        self._transfers = Transfers(
            without_nccl, self._messages.poll, lambda: mixed or _conflict_with_script()
        )
        self._has_nccl_answered = False
        self._beside_nccl: set[str] = set()
        """The averages in flight that use NCCL within the hosts. Horovod's own NCCL could deadlock with that."""
        self._long_pause = long_pause_seconds(this_launch(), num_cores())
        self._host_link: HostLink | None = None
        self._has_shared_hosts = False
        """Whether stages may sum within hosts. Unlike `_host_link`, it is the same on all ranks."""
        shutdown.before_shut_down(horovod_thread.close, first=True)

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> Handle:
        if self.size == 1:  # Horovod would wait up to a millisecond for its next cycle, only to copy it.
            return SingleRankHandle(buffer.clone() if out is None else out.copy_(buffer))
        self._count_average(buffer, name)
        result = torch.empty_like(buffer) if out is None else out
        source = buffer
        work = result
        if (wire := dtype_of_sum(buffer.dtype)) != buffer.dtype:
            source = work = buffer.to(wire)
        elif buffer.stride() != work.stride():
            source = work.copy_(buffer)
        return self._start(
            name, self._average_segment, _segments(_linear(source), _linear(work)), work, result
        )

    @cached_property
    def hosts(self) -> Hosts:
        in_host = cast(MPI.Intracomm, self._ranks.Split_type(MPI.COMM_TYPE_SHARED, key=self.rank))
        hosts = Hosts(self.allgather(_allgather(in_host, self.rank)[0]), self.rank)
        if len(hosts.local) > 1:
            self._host_link = HostLink(hosts.local, self.rank, partial(_allgather, in_host))
            shutdown.before_shut_down(self._host_link.close)
        self._has_shared_hosts = hosts.count < self.size
        in_host.Free()
        return hosts

    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> Handle:
        def transfer(name: str, stage: Stage) -> None:
            if stage.is_within_host:
                assert self._host_link is not None
                self._host_link.transfer(values.device, name, stage)
            else:
                self._messages.transfer(self._transfers, name, stage)

        def take() -> torch.Tensor:
            self._beside_nccl.discard(name)
            outcome.result()
            return values

        if self.size == 1:
            run_alone(stages, values.device)
            return SingleRankHandle(values)
        self._claim(name)
        if self._has_shared_hosts:
            self._beside_nccl.add(name)
        self._transfers.helper()
        computed = sleeping_event(values.device)
        outcome = run_in_threads(name, self._counting(name, stages), values.device, transfer, computed)
        is_done = self._with_time_limit(lambda: self._transfers.are_done([]) and outcome.done())
        return HorovodHandle(self, name, is_done, take)

    def _with_time_limit(self, is_done: Callable[[], bool]) -> Callable[[], bool]:
        """Makes `is_done` raise after a long silence. Horovod's time limit covers only its own messages."""
        limit = time_limit_seconds(os.environ)
        posted_at = time.perf_counter()
        stalled_before = waiting.stalled_seconds

        def checked() -> bool:
            if is_done():
                return True
            silence = time.perf_counter() - max(posted_at, self._messages.last_arrival)
            if 0 < limit < silence - (waiting.stalled_seconds - stalled_before):
                raise waiting.waited_too_long(self.rank, limit, TIME_LIMIT_VARIABLE)
            return False

        return checked

    def broadcast(self, buffer: torch.Tensor, name: str) -> None:
        if buffer.numel() == 0 or self.size == 1:
            return
        has_gaps = not torch.ops.aten.is_non_overlapping_and_dense(buffer)
        work = buffer.clone() if has_gaps else buffer
        as_bytes = _linear(work).view(torch.uint8)  # This copies any dtype bit for bit.
        # Segments also keep the size below MPI's limit of 2^31 elements.
        self._start(name, self._broadcast_segment, _segments(as_bytes, as_bytes), work, buffer).wait()

    def allgather(self, value: Any) -> list[Any]:
        return _allgather(self._ranks, value)

    def barrier(self) -> None:
        _complete(self._ranks.Ibarrier())

    def wait_until(self, predicate: Callable[[], bool], timeout_seconds: float = math.inf) -> bool:
        return waiting.wait_until(
            _while_horovod_runs(predicate), timeout_seconds, long_pause_seconds=self._long_pause
        )

    def open_mailbox(self, topology: Topology, *, num_payload_bytes: int, num_slot_rounds: int) -> Mailbox:
        return one_sided.open_mailbox(
            self, self._ranks, topology, num_payload_bytes=num_payload_bytes, num_slot_rounds=num_slot_rounds
        )

    def open_vectors(self, own: torch.Tensor) -> LockedVectors:
        return one_sided.open_vectors(self, self._ranks, own)

    def open_side_channel(self) -> MPISideChannel:
        return MPISideChannel(self._ranks)

    def open_byte_channel(self) -> MPIByteChannel:
        return MPIByteChannel(self._ranks)

    def split_by_host(self) -> HostSplit:
        in_host = cast(MPI.Intracomm, self._ranks.Split_type(MPI.COMM_TYPE_SHARED, key=self.rank))
        colour = 0 if in_host.rank == 0 else MPI.UNDEFINED
        between = cast(MPI.Intracomm, self._ranks.Split(colour, key=self.rank))
        leader_of_rank = self.allgather(_allgather(in_host, self.rank)[0])
        leaders = sorted(set(leader_of_rank))
        if 1 < len(leaders) < self.size and host_leaders.process_set is None:
            raise ValueError(
                'the job was not started with hosts as workers: call init(worker="host") or connect(worker="host")'
            )
        # Register it on every rank, even one without a mailbox to free. Otherwise the leaders would wait at exit.
        shutdown.before_shut_down(in_host.Free)
        return HostSplit(
            host=HostMemory(
                in_host.rank,
                in_host.size,
                barrier=lambda: _complete(in_host.Ibarrier()),
                allgather=lambda value: _allgather(in_host, value),
            ),
            leaders=HorovodMPI(between) if in_host.rank == 0 else None,
            host_of_rank=[leaders.index(leader) for leader in leader_of_rank],
        )

    def _start(
        self,
        name: str,
        operation: Callable[[str, torch.Tensor, torch.Tensor], int],
        segments: Iterable[tuple[torch.Tensor, torch.Tensor]],
        work: torch.Tensor,
        result: torch.Tensor,
    ) -> HorovodHandle:
        """Starts `operation` on every segment's input and output. The outputs make up `work`."""
        self._claim(name)
        named = [(partial(operation, f"{name}.{index}"), pair) for index, pair in enumerate(segments)]
        if not (self._transfers.stages(work) or (work.is_cuda and self._beside_nccl)):
            try:
                return self._in_flight(name, [start(*pair) for start, pair in named], work, result)
            except HorovodInternalError as error:
                raise _other_rank_ended(name, self.rank, error) from error
        staged = [self._transfers.start_staged(start, *pair) for start, pair in named]

        def take() -> torch.Tensor:
            raise_first_error(staged)
            return result if result is work else result.copy_(work)

        return HorovodHandle(self, name, lambda: self._transfers.are_done(staged), take)

    def _average_segment(self, name: str, source: torch.Tensor, result: torch.Tensor) -> int:
        is_large_on_cpu = source.nbytes >= RING_THRESHOLD_BYTES and not source.is_cuda
        if is_large_on_cpu and source.is_floating_point() and self.size.bit_count() == 1:
            # The link is idle while Horovod's thread copies and scales a segment. Here both happen in one pass while
            # earlier segments are being sent. Dividing by a power of two is exact, so the mean is the same.
            with torch.inference_mode():
                torch.mul(source.data, 1.0 / self.size, out=result.data)
            return _allreduce_async(result, result, name, hvd.Sum, 1.0, 1.0, self._process_set)
        # Horovod has no public call with separate input and output. This private one copies in Horovod's thread.
        # Over MPI, `hvd.Average` is this sum and scaling. NCCL would scale each term first, which rounds counters.
        return _allreduce_async(source, result, name, hvd.Sum, 1.0, 1.0 / self.size, self._process_set)

    def _broadcast_segment(self, name: str, source: torch.Tensor, result: torch.Tensor) -> int:
        return _broadcast_async(source, result, self._process_set.ranks[0], name, self._process_set)

    def _in_flight(
        self, name: str, handles: list[int], work: torch.Tensor, result: torch.Tensor
    ) -> HorovodHandle:
        """Returns a handle for the Horovod operations `handles` on `work`. Waiting for it returns `result`."""

        def take() -> torch.Tensor:
            for handle in handles:
                hvd.synchronize(handle)
            return result if result is work else result.copy_(work)

        def is_done() -> bool:
            if not self._has_nccl_answered and work.is_cuda:
                self._check_nccl(handles[0], time.perf_counter() - waiting.stalled_seconds - posted_at)
            return all(map(hvd.poll, handles))

        posted_at = time.perf_counter() - waiting.stalled_seconds
        return HorovodHandle(self, name, is_done, take)

    def _check_nccl(self, handle: int, waited_seconds: float) -> None:
        """Limits the time for NCCL's first segment. Horovod's only thread hangs with it, so there is no fallback."""
        self._has_nccl_answered = hvd.poll(handle)
        # Until its own limit, Horovod may just be waiting for a late rank.
        limit = time_limit_seconds(os.environ)
        if not self._has_nccl_answered and 0 < limit < waited_seconds - _SECONDS_FOR_NCCL:
            raise TimeLimitError(
                f"NCCL did not answer within {waited_seconds:.0f} s on rank {self.rank}: set NCCL_NET=Socket and "
                "NCCL_SOCKET_IFNAME, or do without NCCL with `pushreduce install-horovod --cpu --replace`"
            )


class HorovodHandle:
    """A Horovod operation in flight among the ranks of `communicator`.

    Args:
        is_done: returns whether the operation has completed or failed.
        take: is called once and returns the result. It raises HorovodInternalError if the operation has failed.
    """

    def __init__(
        self,
        communicator: HorovodMPI,
        name: str,
        is_done: Callable[[], bool],
        take: Callable[[], torch.Tensor],
    ) -> None:
        self._communicator = communicator
        self._name = name
        self._take = take
        self._is_done = _while_horovod_runs(is_done)
        self._result: torch.Tensor | None = None
        self._posted_at = time.perf_counter()

    def done(self) -> bool:
        return self._result is not None or self._is_done()

    def wait(self) -> torch.Tensor:
        if self._result is None:
            self._communicator.wait_until(self.done)
            try:
                self._result = self._take()
            except HorovodInternalError as error:
                raise self._explain(error) from error
            self._communicator._outstanding.discard(self._name)
        return self._result

    def _explain(self, error: HorovodInternalError) -> RuntimeError:
        """Distinguishes a timeout from a rank that has exited, which Horovod reports with the same message."""
        rank = self._communicator.rank
        limit = time_limit_seconds(os.environ)
        if 0 < limit <= time.perf_counter() - self._posted_at:
            return waiting.waited_too_long(rank, limit, TIME_LIMIT_VARIABLE)
        return _other_rank_ended(self._name, rank, error)


def _conflict_with_script() -> str:
    # The ranks must come to the same result without a message, so a group that only some know of cannot count.
    sizes = nccl.sizes_of_scripts_groups()
    return nccl.USED_BY_SCRIPT if nccl.is_left_to_script or (sizes and hvd.size() in sizes) else ""


def _other_rank_ended(name: str, rank: int, error: HorovodInternalError) -> RankEndedError:
    return RankEndedError(
        f"'{name}' failed on rank {rank}, since another rank ended, failed, or waited longer than "
        f"{TIME_LIMIT_VARIABLE} allows: look for the first error in the other ranks' output ({error})"
    )


def _while_horovod_runs(predicate: Callable[[], bool]) -> Callable[[], bool]:
    """Makes `predicate` raise once Horovod's thread has failed. Even a barrier may wait for a rank that needs it."""
    start = time.perf_counter()

    def checked() -> bool:
        if not (is_true := predicate()):
            horovod_thread.check(start)
        return is_true

    return checked


def _complete(request: MPI.Request) -> None:
    """Waits for a collective of MPI. It takes no long pauses, because each of its rounds needs a poll."""
    waiting.wait_until(_while_horovod_runs(request.Test))


def _allgather(ranks: MPI.Intracomm, value: Any) -> list[Any]:
    data = np.frombuffer(pickle.dumps(value), np.uint8)
    counts = np.empty(ranks.size, np.int64)
    _complete(ranks.Iallgather(np.array([data.size], np.int64), counts))
    gathered = np.empty(counts.sum(), np.uint8)
    _complete(ranks.Iallgatherv(data, [gathered, counts]))
    return [pickle.loads(part.tobytes()) for part in np.split(gathered, np.cumsum(counts)[:-1])]


def _segments(source: torch.Tensor, work: torch.Tensor) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
    """Splits both tensors into `SEGMENT_BYTES`, because MPI allocates another 50 to 100 % of a message's size."""
    num_elements = SEGMENT_BYTES // work.element_size()
    if work.numel() <= num_elements:
        # This is usually a gradient, for which two splits would cost as much as the call to Horovod.
        return ((source, work),)
    return zip(source.split(num_elements), work.split(num_elements), strict=True)


def _linear(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a one-dimensional view in memory order, because Horovod needs contiguous tensors."""
    if tensor.is_contiguous():
        return tensor.view(-1)
    # The tensor is dense in another order, such as channels_last. All ranks have the same strides, so this is safe.
    assert torch.ops.aten.is_non_overlapping_and_dense(tensor), (
        "cannot send a tensor that is not dense in memory"
    )
    return tensor.as_strided((tensor.numel(),), (1,), tensor.storage_offset())
