"""Averages whose elements travel as bfloat16 or float16, by Horovod: all to all, then the means of the parts to all.

Horovod's own sums have no bfloat16, and in float16 they are rounded at every rank, so that nobody could keep what
rounding takes. Owns the end of the first stage, where a helper thread sums a part and posts the second: the main thread
computes meanwhile. The arithmetic is `interface/rounding.py`'s.
"""

from __future__ import annotations

from dataclasses import dataclass

import horovod.torch as hvd
import torch
from horovod.common.exceptions import HorovodInternalError

from pushreduce.communication.interface.averages import SEGMENT_BYTES
from pushreduce.communication.interface.rounding import part_of, rounded_mean, split_rounded
from pushreduce.communication.mpi.health import shutdown
from pushreduce.communication.mpi.helper_thread import HelperThread


@dataclass(eq=False)
class _Segment:
    """Some elements of every part, in two stages of their own: one segment travels while another is summed."""

    name: str
    rest: torch.Tensor
    """What this rank keeps of those whose mean it rounds."""
    dtype: torch.dtype
    exchange: int
    """Horovod's handle of the first stage."""
    gathering: int | None = None
    """Of the second, once it has begun."""
    error: HorovodInternalError | None = None
    """What has ended the first, or kept the second from beginning."""


class TwoStageAverages:
    """Those of one communicator. All but the sums is the main thread's.

    Args:
        rank, size, process_set: of the ranks that take part.
    """

    def __init__(self, rank: int, size: int, process_set: hvd.ProcessSet) -> None:
        self._rank, self._size, self._process_set = rank, size, process_set
        self._in_first_stage: list[_Segment] = []  # the main thread appends, the helper thread removes
        self._helper = HelperThread("rounded averages", self._tend, lambda: not self._in_first_stage)
        self._helper.start()
        shutdown.before_shut_down(self._helper.close)

    def start(self, buffer: torch.Tensor, name: str, dtype: torch.dtype) -> list[_Segment]:
        """See `Communicator.average_rounded_async`."""
        parts = split_rounded(buffer, dtype, self._size)
        rest = part_of(buffer, self._rank, self._size)
        length = max(1, SEGMENT_BYTES // parts[:, 0].nbytes)
        segments = []
        for index, sent in enumerate(parts.split(length, dim=1)):
            as_int16 = sent.reshape(-1).view(torch.int16)  # which Horovod has
            exchange = hvd.alltoall_async(
                as_int16, name=f"{name}.{index}.parts", process_set=self._process_set
            )
            own = rest[index * length : (index + 1) * length]
            segments.append(_Segment(f"{name}.{index}.means", own, dtype, exchange))
        self._in_first_stage.extend(segments)
        self._helper.wake()
        return segments

    def are_done(self, segments: list[_Segment]) -> bool:
        """Whether `take` need not wait. RuntimeError: the helper thread has ended."""
        if self._helper.failure is not None:
            raise RuntimeError("the thread that sums rounded averages has failed") from self._helper.failure
        return all(
            each.error is not None or (each.gathering is not None and hvd.poll(each.gathering))
            for each in segments
        )

    def take(self, segments: list[_Segment], num_elements: int) -> torch.Tensor:
        """The mean [num_elements], as it was sent; once. HorovodInternalError: another rank has ended."""
        means = []
        for each in segments:
            if each.error is not None:
                raise each.error
            means.append(self._by_part(hvd.synchronize(each.gathering), each.dtype))
        return torch.cat(means, dim=1).view(-1)[:num_elements]

    def _tend(self) -> bool:
        arrived = [segment for segment in list(self._in_first_stage) if hvd.poll(segment.exchange)]
        for segment in arrived:
            try:
                self._begin_second_stage(segment)
            except HorovodInternalError as error:
                segment.error = error  # for the main thread, if it still wants the mean
            self._in_first_stage.remove(segment)
        return bool(arrived)

    def _begin_second_stage(self, segment: _Segment) -> None:
        received, _ = hvd.synchronize(segment.exchange)
        with torch.cuda.device_of(received):  # a thread begins with the first
            mean = rounded_mean(self._by_part(received, segment.dtype).unbind(), segment.rest)
            segment.gathering = hvd.allgather_async(
                mean.view(torch.int16), name=segment.name, process_set=self._process_set
            )

    def _by_part(self, as_int16: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """What has come from every rank, [size, elements]."""
        return as_int16.view(dtype).view(self._size, -1)
