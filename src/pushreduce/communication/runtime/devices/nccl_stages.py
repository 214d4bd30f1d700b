"""Runs the stages of averages on NCCL, where the CPU only queues them."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import torch

from pushreduce import torch_private
from pushreduce.communication.interface.stages import Stage, Stages, next_stage

_NUM_STREAMS = 2
"""Averages take turns on so many streams, so that one's first arithmetic runs while the other's messages travel.

The calls of NCCL itself run one after the other.
"""


class NcclStages:
    """Queues averages on an NCCL backend. All ranks must queue the same ones in the same order as its other calls."""

    def __init__(self, backend: Any, device: torch.device) -> None:
        self._backend = backend
        self._device = device
        self._streams = itertools.cycle([torch.cuda.Stream(device, priority=-1) for _ in range(_NUM_STREAMS)])

    def queue(self, stages: Stages, computed: torch.cuda.Event) -> torch.cuda.Stream:
        """Queues all stages after an event, and returns the stream on which their result is ready."""
        stream = next(self._streams)
        stream.wait_event(computed)
        with torch.cuda.stream(stream):
            while (stage := next_stage(stages, self._device)) is not None:
                transfer_by_nccl(self._backend, range(self._backend.size()), stage)
        return stream


def transfer_by_nccl(backend: Any, ranks: Sequence[int], stage: Stage) -> None:
    """Queues a stage on the current stream, as one call of a backend whose members are `ranks`."""
    if not (stage.sends or stage.receives):
        return
    with torch_private.as_one_call(backend):
        for rank, tensor in stage.sends.items():
            backend.send([tensor], ranks.index(rank), 0)
        for rank, tensor in stage.receives.items():
            backend.recv([tensor], ranks.index(rank), 0)
