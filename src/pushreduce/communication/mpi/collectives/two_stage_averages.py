"""Averages in bfloat16 or float16 over Horovod: an all-to-all of the parts, and then an all-gather of their means.

Horovod's all-reduce does not support bfloat16. In float16 it rounds at every rank, so no rank could keep the rounding
error. Here, a helper thread sums this rank's part after the first stage and starts the second one, while the main
thread computes. The arithmetic is in `interface/rounding.py`.
"""

from __future__ import annotations

from dataclasses import dataclass

import horovod.torch as hvd
import torch
from horovod.common.exceptions import HorovodInternalError

from pushreduce.communication.interface.averages import SEGMENT_BYTES
from pushreduce.communication.interface.rounding import part_of, rounded_mean, split_rounded
from pushreduce.communication.mpi.helper_thread import HelperThread
from pushreduce.communication.runtime import shutdown


@dataclass(eq=False)
class _Segment:
    """A slice of every part, with its own two stages, so that one segment can be sent while another is summed."""

    name: str
    residual: torch.Tensor
    """This rank's residual for the elements whose mean it rounds."""
    dtype: torch.dtype
    exchange: int
    """The Horovod handle of the first stage."""
    gathering: int | None = None
    """The Horovod handle of the second stage, once that has started."""
    error: HorovodInternalError | None = None
    """The error that ended the first stage or kept the second one from starting."""


class TwoStageAverages:
    """The rounded averages of one communicator. Everything except the sums runs in the main thread.

    Args:
        rank, size, process_set: this rank, the number of participating ranks, and their Horovod process set.
    """

    def __init__(self, rank: int, size: int, process_set: hvd.ProcessSet) -> None:
        self._rank, self._size, self._process_set = rank, size, process_set
        self._in_first_stage: list[_Segment] = []  # The main thread appends, and the helper thread removes.
        self._helper = HelperThread("rounded averages", self._progress, lambda: not self._in_first_stage)
        self._helper.start()
        shutdown.before_shut_down(self._helper.close)

    def start(self, buffer: torch.Tensor, name: str, dtype: torch.dtype) -> list[_Segment]:
        """Starts the first stage of `Communicator.average_rounded_async`."""
        parts = split_rounded(buffer, dtype, self._size)
        residual = part_of(buffer, self._rank, self._size)
        length = max(1, SEGMENT_BYTES // parts[:, 0].nbytes)
        segments = []
        for index, sent in enumerate(parts.split(length, dim=1)):
            as_int16 = sent.reshape(-1).view(torch.int16)  # Horovod supports int16.
            exchange = hvd.alltoall_async(
                as_int16, name=f"{name}.{index}.parts", process_set=self._process_set
            )
            own = residual[index * length : (index + 1) * length]
            segments.append(_Segment(f"{name}.{index}.means", own, dtype, exchange))
        self._in_first_stage.extend(segments)
        self._helper.wake()
        return segments

    def are_done(self, segments: list[_Segment]) -> bool:
        """Returns whether `take` would return at once. It raises RuntimeError if the helper thread has failed."""
        if self._helper.failure is not None:
            raise RuntimeError("the thread that sums rounded averages has failed") from self._helper.failure
        return all(
            each.error is not None or (each.gathering is not None and hvd.poll(each.gathering))
            for each in segments
        )

    def take(self, segments: list[_Segment], num_elements: int) -> torch.Tensor:
        """Returns the mean [num_elements] in the dtype in which it was sent. Call it only once.

        It raises HorovodInternalError if another rank has exited.
        """
        means = []
        for each in segments:
            if each.error is not None:
                raise each.error
            means.append(self._by_part(hvd.synchronize(each.gathering), each.dtype))
        return torch.cat(means, dim=1).view(-1)[:num_elements]

    def _progress(self) -> bool:
        arrived = [segment for segment in list(self._in_first_stage) if hvd.poll(segment.exchange)]
        for segment in arrived:
            try:
                self._begin_second_stage(segment)
            except HorovodInternalError as error:
                segment.error = error  # The main thread raises it if it asks for the mean.
            self._in_first_stage.remove(segment)
        return bool(arrived)

    def _begin_second_stage(self, segment: _Segment) -> None:
        received, _ = hvd.synchronize(segment.exchange)
        with torch.cuda.device_of(received):  # A new thread starts with GPU 0 as its current device.
            mean = rounded_mean(self._by_part(received, segment.dtype).unbind(), segment.residual)
            segment.gathering = hvd.allgather_async(
                mean.view(torch.int16), name=segment.name, process_set=self._process_set
            )

    def _by_part(self, as_int16: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Returns the data received from all ranks, as [size, elements]."""
        return as_int16.view(dtype).view(self._size, -1)
