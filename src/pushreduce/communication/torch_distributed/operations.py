"""Averages and broadcasts of tensors on a gloo or NCCL group. `scheduler.py` decides in which order they run."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal

import torch

from pushreduce import torch_private
from pushreduce.communication.interface.averages import BYTES_IN_FLIGHT, CHUNK_BYTES, SEGMENT_BYTES
from pushreduce.communication.interface.communicator import dtype_of_sum
from pushreduce.communication.interface.staging import synchronise_stream
from pushreduce.communication.runtime.devices.nccl_stages import NcclStages
from pushreduce.communication.torch_distributed import direct_average
from pushreduce.communication.torch_distributed.host_sums import HostSums
from pushreduce.communication.torch_distributed.links import ending_job_on_failure

_SEGMENTS_IN_FLIGHT = 2
"""The number of segments that are in progress at once.

One segment is prepared or finished while another one is being sent.
"""
_MAX_HOST_SUM_ELEMENTS = 1 << 24
"""The most elements that a host sums at a time, which bounds the float32 copy of a tensor in 16 bits."""


@dataclass(eq=False)
class Operation:
    """One rank's part of an average or a broadcast."""

    name: str
    kind: Literal["average", "broadcast", "stages"]
    source: torch.Tensor
    target: torch.Tensor
    """The tensor for the result."""
    form: str = ""
    """What the ranks must agree on, if that is more than the kind."""
    start_stages: Callable[[NcclStages | None], None] | None = None
    """Starts an average of stages that has waited for its place in the order, on NCCL if that can be used."""
    posted_at: float = field(default_factory=time.perf_counter)
    is_scheduled: bool = False
    """Whether the operation has its place in the order, for which all ranks must have posted it."""
    ended: Future[None] = field(default_factory=Future)
    """Is done once the operation has run, or has been refused."""
    failure: Exception | None = None
    computed: torch.cuda.Event | None = None
    """On a GPU, marks the end of the work that was queued before the operation."""
    may_use_nccl: bool = True
    """Whether the operation may go through NCCL. It is the same on all ranks."""
    device: torch.device = field(init=False)
    is_on_gpu: bool = field(init=False)

    def __post_init__(self) -> None:
        self.device = self.source.device
        self.is_on_gpu = self.device.type == "cuda"
        if self.is_on_gpu:
            self.computed = torch.cuda.Event()
            self.computed.record(torch.cuda.current_stream(self.device))


class Runner:
    """Runs operations on a process group, in a background thread. All ranks must run the same ones in the same order.

    Args:
        gloo: the group for CPU tensors, and for CUDA tensors if NCCL cannot be used.
        make_nccl: takes this rank's GPU, and returns an NCCL group of the same ranks or None.
        host: the sums within this rank's host, if only the hosts' leaders are to send large averages.
    """

    def __init__(
        self, gloo: Any, make_nccl: Callable[[torch.device], Any], host: HostSums | None = None
    ) -> None:
        self._host = host
        self._gloo = gloo
        self._make_nccl = make_nccl
        self._rank = gloo.rank()
        self._size = gloo.size()
        self._has_collectives = not getattr(gloo, "is_point_to_point", False)
        self._nccl: Any = None
        self._nccl_stages: NcclStages | None = None
        self._has_tried_nccl = False
        self._stream: torch.cuda.Stream | None = None
        self._fusion_buffers: dict[tuple[torch.device, torch.dtype], torch.Tensor] = {}

    def run(self, operations: Sequence[Operation]) -> None:
        """Runs one operation, or several averages of one format and device as one, and waits for the end."""
        first = operations[0]
        if first.kind == "stages":
            for operation in operations:
                if operation.start_stages is not None:
                    operation.start_stages(self._nccl_stages if self._has_nccl_for(operation) else None)
            return
        # This mode also allows writing to tensors that the caller has made in inference mode.
        with torch.inference_mode(), self._group_for(operations) as group:
            if first.kind == "broadcast":
                _pipeline([self._broadcast(group, first.target)])
            elif len(operations) == 1 and first.source.is_contiguous() and first.target.is_contiguous():
                self._average_vector(group, first.source.view(-1), first.target.view(-1))
            else:
                self._average_fused(group, operations)

    def close(self) -> None:
        """Releases NCCL's resources. All ranks must have completed their operations."""
        if self._nccl is not None:
            self._nccl.abort()

    def _has_nccl_for(self, operation: Operation) -> bool:
        """Returns whether an operation on a GPU goes through NCCL, which the first such one starts."""
        torch.cuda.set_device(operation.device)  # A new thread starts with GPU 0 as its current device.
        if not operation.may_use_nccl:
            return False
        if not self._has_tried_nccl:
            self._nccl = self._make_nccl(operation.device)
            self._nccl_stages = self._nccl and NcclStages(self._nccl, operation.device)
            self._has_tried_nccl = True
        return self._nccl is not None

    @contextmanager
    def _group_for(self, operations: Sequence[Operation]) -> Iterator[Any]:
        """Yields the group for the operations' device. On a GPU, it also orders them after the caller's work."""
        device = operations[0].device
        if device.type != "cuda":
            yield self._gloo
            return
        group = self._nccl if self._has_nccl_for(operations[0]) else self._gloo
        if self._stream is None:
            self._stream = torch.cuda.Stream(device, priority=-1)
        with torch.cuda.stream(self._stream):
            for operation in operations:
                assert operation.computed is not None
                self._stream.wait_event(operation.computed)
            yield group
            synchronise_stream(device)

    def _average_vector(self, group: Any, source: torch.Tensor, target: torch.Tensor) -> None:
        host = self._host
        is_small = len(source) * dtype_of_sum(source.dtype).itemsize <= direct_average.SMALL_BYTES
        # NCCL's rings cross each host's link only once by themselves.
        if host is None or is_small or group is self._nccl:
            self._average_in_segments(group, source, target)
            return
        length = _MAX_HOST_SUM_ELEMENTS
        for values, mean in zip(source.split(length), target.split(length), strict=True):
            total = _summand(values, mean)
            host.sum_on_leader(total)
            if host.leaders is not None:
                self._average_in_segments(host.leaders, total, total)
            elif host.num_hosts == 1:
                total.div_(self._size)
            host.broadcast(total)
            if total is not mean:
                mean.copy_(total)

    def _average_in_segments(self, group: Any, source: torch.Tensor, target: torch.Tensor) -> None:
        """Sums `source` over the group, and writes that sum over the number of all ranks to `target`."""
        is_direct = self._is_direct(group, source)
        stages = direct_average.stages if is_direct else _stages_of_allreduce
        num_bytes, depth = self._segments_of(group, source)
        length = num_bytes // dtype_of_sum(source.dtype).itemsize
        pairs = zip(source.split(length), target.split(length), strict=True)
        _pipeline((stages(group, *pair, self._size) for pair in pairs), depth, in_waves=is_direct)

    def _is_direct(self, group: Any, tensor: torch.Tensor) -> bool:
        """Returns whether `tensor` is averaged with point-to-point messages instead of the group's collectives."""
        if not self._has_collectives:
            return True
        return tensor.device.type == "cpu" and group.size() <= direct_average.MAX_RANKS

    def _segments_of(self, group: Any, tensor: torch.Tensor) -> tuple[int, int]:
        """Returns the bytes in a segment of `tensor`, and the number of segments that may be in flight."""
        if not self._is_direct(group, tensor):
            return SEGMENT_BYTES, _SEGMENTS_IN_FLIGHT
        depth = BYTES_IN_FLIGHT // CHUNK_BYTES
        num_bytes = CHUNK_BYTES
        # All ranks must choose the same size, and another one may hold the tensor in a wider fusion buffer.
        total_bytes = tensor.numel() * dtype_of_sum(tensor.dtype).itemsize
        # Connections that share a link advance unevenly. If all chunks start at once, the link is idle at the end,
        # while the slowest connection catches up.
        while group.size() > 2 and num_bytes > CHUNK_BYTES // 4 and 2 * depth * num_bytes > total_bytes:
            num_bytes //= 2
        return num_bytes, depth

    def _average_fused(self, group: Any, operations: Sequence[Operation]) -> None:
        sizes = [operation.source.numel() for operation in operations]
        device = operations[0].source.device
        dtype = dtype_of_sum(operations[0].source.dtype)
        buffer = self._fusion_buffers.get((device, dtype))
        if buffer is None or buffer.numel() < sum(sizes):
            buffer = torch.empty(sum(sizes), dtype=dtype, device=device)
            if buffer.nbytes <= SEGMENT_BYTES:
                self._fusion_buffers[device, dtype] = buffer
        fused = buffer[: sum(sizes)]
        parts = [
            part.view(operation.source.shape)
            for part, operation in zip(fused.split(sizes), operations, strict=True)
        ]
        torch_private.foreach_copy_(parts, [operation.source for operation in operations])
        # A tensor that is contiguous on another rank takes the direct path there, with the same segments.
        self._average_vector(group, fused, fused)
        torch_private.foreach_copy_([operation.target for operation in operations], parts)

    def _broadcast(self, group: Any, tensor: torch.Tensor) -> Iterator[Any]:
        dense = tensor.contiguous()
        yield lambda: group.broadcast(_as_bytes(dense), 0)
        if dense is not tensor and self._rank > 0:
            tensor.copy_(dense)


def _summand(source: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Returns the values of `source` in memory that can take their sum, which is `target` if that is wide enough."""
    wire = dtype_of_sum(source.dtype)
    if wire != source.dtype:
        return source.to(wire)
    return target if target.data_ptr() == source.data_ptr() else target.copy_(source)


def _stages_of_allreduce(
    group: Any, source: torch.Tensor, target: torch.Tensor, divisor: int
) -> Iterator[Any]:
    total = _summand(source, target)
    yield lambda: group.allreduce(total)
    torch.div(total, divisor, out=target)  # Dividing last keeps sums of whole numbers exact.


def _pipeline(
    segments: Iterable[Iterator[Any]], depth: int = _SEGMENTS_IN_FLIGHT, *, in_waves: bool = False
) -> None:
    """Runs up to `depth` generators in turn, in an order that does not depend on timing.

    A generator yields a function that starts a collective call, and it continues once that call is complete.

    Args:
        in_waves: whether `depth` new generators start whenever the earlier ones have advanced by one stage. Otherwise
            they all reach the same stage together, and the link is idle while that stage begins.
    """
    in_flight: deque[tuple[Iterator[Any], Any]] = deque()

    def advance(segment: Iterator[Any]) -> None:
        if (start := next(segment, None)) is not None:
            with ending_job_on_failure("another rank"):
                in_flight.append((segment, start()))

    def complete_oldest() -> None:
        segment, work = in_flight.popleft()
        with ending_job_on_failure("another rank"):
            work.wait()
        advance(segment)

    for number, segment in enumerate(segments, 1):
        advance(segment)
        if not in_waves:
            while len(in_flight) >= depth:
                complete_oldest()
        elif number % depth == 0:
            for _ in range(len(in_flight)):
                complete_oldest()
    while in_flight:
        complete_oldest()


def _as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a view of a contiguous tensor as bytes, which every group can send."""
    return tensor.view(-1).view(torch.uint8)
