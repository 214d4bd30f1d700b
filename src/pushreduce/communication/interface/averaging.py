"""The part of a `Communicator` that averages tensors, which a plain process group of torch's can provide too."""

from __future__ import annotations

from abc import ABC, abstractmethod
from functools import partial

import torch

from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.clock import Clock
from pushreduce.communication.interface.compressed_average import Batch, CompressedAverage, Deliver
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.communication.interface.stages import Hosts, Stages
from pushreduce.communication.interface.wire_format import WireFormat


class Averaging(ABC):
    """A rank's means of averaging tensors with the other ranks."""

    rank: int
    size: int
    clock: Clock
    sums_within_hosts: bool = False
    """Whether every average sends one message per host, although some hosts have several ranks."""

    @property
    @abstractmethod
    def hosts(self) -> Hosts:
        """This rank's place among the hosts. Its first use may be collective."""

    @abstractmethod
    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> Handle:
        """Starts averaging `buffer` over all ranks and returns immediately.

        `buffer` must not change until the handle is done. The mean is written to `out`, which must have the same shape,
        dtype and device. `out=buffer` averages in place. If `out` is None, a new tensor is allocated.
        """

    @abstractmethod
    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> Handle:
        """Starts an average that consists of stages, after the work on the current stream, and returns immediately.

        Args:
            values: the vector that the stages work on, and that the handle returns. Do not use it until then.
            stages: they run on any thread and stream. Those within a host need `hosts` to have been used.
        """

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle:
        """Starts averaging `buffer` over all ranks in a lossy format, and returns immediately.

        All ranks get the same mean, and the errors are left in the buffers. Once all ranks are done,
        sum(buffers before) = size x mean + sum(buffers after), to the precision of `buffer`. Each rank keeps the error
        of the values that it sent. For each element, one rank keeps `size` times the error of encoding the mean
        instead. The format's `error_blocks` may limit that to some blocks. If the backend sums within each host first,
        only one rank of a host sends an element and keeps its error.

        Args:
            buffer: a float32 or float64 tensor [num_elements]. Do not read or change it until the handle is done.
                If it and `out` are in pinned memory, the current GPU encodes it after the current stream's work.
            out: the memory for the mean [num_elements], which must not overlap with `buffer`. It has the dtype of
                `buffer`, a wider one, or that of a 16-bit format.

        Raises:
            ValueError: if `buffer` and `out` do not fit each other.
        """
        if _overlap(buffer, out):
            raise ValueError(f"'{name}' and its `out` must not share memory")
        average = CompressedAverage(buffer, wire_format, out, self._places_for(wire_format))
        return self._start_lanes(average, name, average.write_mean)

    def average_deferred_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, mean: DeferredMean
    ) -> Handle:
        """Works like `average_compressed_async`, but needs no second vector. Ignore what the handle returns.

        Once the handle has been waited for, `buffer` holds the errors, and `mean.write()` replaces them with the mean.
        """
        average = CompressedAverage(buffer, wire_format, buffer, self._places_for(wire_format))

        def keep(batch: Batch, messages: torch.Tensor) -> None:
            if messages.is_cuda:
                messages = pinned_memory.empty(messages.shape, messages.dtype).copy_(
                    messages, non_blocking=True
                )
            mean.add(partial(average.write_mean, batch, messages))

        return self._start_lanes(average, name, keep)

    def _places_for(self, wire_format: WireFormat) -> Hosts:
        # The sum of a host's sparse messages would have more values than the format can hold.
        by_host = self.sums_within_hosts and not wire_format.is_sparse
        return self.hosts if by_host else Hosts(range(self.size), self.rank)

    def _start_lanes(self, average: CompressedAverage, name: str, deliver: Deliver) -> Handle:
        # A backend learns the device and the length from this vector, which takes no memory.
        like = torch.empty((), dtype=average.dtype, device=average.device).expand(len(average.out))
        form = f"{average.format.name} average"
        lanes = average.lanes(deliver)
        names = [f"{name} lane {number}" if number else name for number in range(len(lanes))]
        handles = [self._run_lane(like, own, form, lane) for own, lane in zip(names, lanes, strict=True)]
        return _Lanes(handles, lambda: average.out)

    def _run_lane(self, like: torch.Tensor, name: str, form: str, stages: Stages) -> Handle:
        """Starts stages that must run side by side with others. They never meet those of another `form` or length."""
        return self.run_stages_async(like, f"{name} ({form} of {len(like)})", stages)


class _Lanes(CombinedHandle):
    """The lanes of an average. The others may never end once one has failed, so `done` raises its error."""

    def done(self) -> bool:
        ended = [handle for handle in self._handles if handle.done()]
        for handle in ended:
            handle.wait()
        return len(ended) == len(self._handles)


def _overlap(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Returns whether the ranges of memory that two vectors span have anything in common."""
    if len(first) == 0 or first.untyped_storage() is not second.untyped_storage():
        return False
    (start, end), (other_start, other_end) = map(_span, (first, second))
    return start < other_end and other_start < end


def _span(vector: torch.Tensor) -> tuple[int, int]:
    start = int(vector.storage_offset())
    end = start + (len(vector) - 1) * vector.stride(0) + 1
    return start * vector.element_size(), end * vector.element_size()
