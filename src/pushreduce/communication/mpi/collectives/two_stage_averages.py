"""Averages in bfloat16 or float16 over Horovod: an all-to-all of the parts, and then an all-gather of their means.

Horovod's all-reduce does not support bfloat16. In float16 it rounds at every rank, so no rank could keep the rounding
error. Here, a helper thread sums this rank's part after the first stage and starts the second one, while the main
thread computes. On a GPU it sums on a side stream, because the default stream already holds the next step. The
arithmetic is in `interface/rounding.py`.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

import horovod.torch as hvd
import torch
from horovod.torch.mpi_ops import _allgather_async, _alltoall_async

from pushreduce.communication.interface.averages import SEGMENT_BYTES
from pushreduce.communication.interface.rounding import part_of, rounded_mean, split_rounded
from pushreduce.communication.mpi.collectives.transfers import Steps, Transfer, Transfers, raise_first_error

_COMPLETES_EARLY = "HOROVOD_ENABLE_ASYNC_COMPLETION" in os.environ
"""Whether Horovod may report an NCCL operation as done while it runs, and make only the default stream wait for it."""


@dataclass(frozen=True)
class _Segment:
    """A slice of every part, with its own two stages, so that one segment can be sent while another is summed."""

    transfer: Transfer
    means: torch.Tensor
    """The means [size, elements] of all ranks' slices, once the transfer is done."""


class TwoStageAverages:
    """The rounded averages of one communicator.

    Args:
        rank, size, process_set: this rank, the number of participating ranks, and their Horovod process set.
        transfers: the communicator's transfers. The default passes all tensors to Horovod directly.
    """

    def __init__(
        self, rank: int, size: int, process_set: hvd.ProcessSet, transfers: Transfers | None = None
    ) -> None:
        self._rank, self._size, self._process_set = rank, size, process_set
        self._transfers = transfers or Transfers()

    def start(self, buffer: torch.Tensor, name: str, dtype: torch.dtype) -> list[_Segment]:
        """Starts the first stage of `Communicator.average_rounded_async`."""
        parts = split_rounded(buffer, dtype, self._size)
        residual = part_of(buffer, self._rank, self._size)
        length = max(1, SEGMENT_BYTES // parts[:, 0].nbytes)
        return [
            self._start_segment(sent.contiguous(), residual[index * length :][:length], f"{name}.{index}")
            for index, sent in enumerate(parts.split(length, dim=1))
        ]

    def are_done(self, segments: list[_Segment]) -> bool:
        """Returns whether `take` would return at once. It raises RuntimeError if the helper thread has failed."""
        return self._transfers.are_done([each.transfer for each in segments])

    def take(self, segments: list[_Segment], num_elements: int) -> torch.Tensor:
        """Returns the mean [num_elements] in the dtype in which it was sent. Call it only once.

        It raises HorovodInternalError if another rank has exited.
        """
        raise_first_error([each.transfer for each in segments])
        mean = torch.cat([each.means for each in segments], dim=1).view(-1)[:num_elements]
        segments.clear()  # The handle keeps the list, and with it a second copy of the mean.
        return mean

    def _start_segment(self, sent: torch.Tensor, residual: torch.Tensor, name: str) -> _Segment:
        """Starts averaging `sent` [size, elements]. `residual` belongs to the elements whose mean this rank rounds."""

        # Horovod's public calls allocate their outputs on the default stream, and then wait for that stream.
        def all_to_all(source: torch.Tensor, result: torch.Tensor) -> int:
            counts = torch.empty(self._size, dtype=torch.int32, device="cpu")
            return _alltoall_async(source, None, result, counts, f"{name}.parts", self._process_set)

        def all_gather(source: torch.Tensor, result: torch.Tensor) -> int:
            return _allgather_async(source, result, f"{name}.means", self._process_set)

        received, means = torch.empty_like(sent), torch.empty_like(sent)
        first_stage = self._transfers.exchange(all_to_all, _as_int16(sent), _as_int16(received))
        stream = self._transfers.arrival_stream(sent.device)

        def steps() -> Steps:
            # The first stage began after the rounding, so the residual is complete when that stage is.
            yield from first_stage
            with stream.after_queued_work() if _COMPLETES_EARLY else stream.at_once():
                mean = rounded_mean(received.unbind(), residual)
                second_stage = self._transfers.exchange(
                    all_gather, _as_int16(mean), _as_int16(means), stream=stream
                )
            yield from second_stage

        return _Segment(self._transfers.start(steps(), sent.device), means)


def _as_int16(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a flat view with the same bits, in a dtype that Horovod supports."""
    return tensor.view(-1).view(torch.int16)
