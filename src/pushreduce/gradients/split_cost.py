"""Measures how much longer the rows of a micro-batch take in slices than whole, as they do if it is small."""

from __future__ import annotations

from statistics import median

import torch

_FIRST_WHOLE_STEP = 2
_STEPS_PER_RANK = 16
"""The second whole step comes after this many steps for each rank, because it leaves ranks idle."""
_NUM_COMPARED_STEPS = 3
_MAX_MEMORY_SHARE = 0.5
"""The largest share of its GPU that a whole micro-batch may be expected to need.

A step that needs more keeps the GPU busy even in slices, and the algorithm may need the rest.
"""


def is_whole_step(step: int, num_ranks: int) -> bool:
    """Returns whether a step, counted from 1, is one of the ever rarer ones in which no micro-batch is split."""
    multiple, rest = divmod(step, _STEPS_PER_RANK * num_ranks)
    return step == _FIRST_WHOLE_STEP or (rest == 0 and multiple.bit_count() == 1)


def has_room_for_whole(device: torch.device, num_slices: float) -> bool:
    """Returns whether a device that has computed one of so many slices easily fits the whole micro-batch."""
    if device.type != "cuda":
        return True
    _, total_bytes = torch.cuda.mem_get_info(device)
    return num_slices * torch.cuda.max_memory_allocated(device) <= _MAX_MEMORY_SHARE * total_bytes


class SplitCost:
    """Compares each of a rank's steps on whole micro-batches with the next few on slices."""

    def __init__(self, num_ranks: int) -> None:
        self._num_ranks = num_ranks
        self._whole_seconds_per_size: float | None = None
        self._split_seconds_per_size: list[float] = []
        self._ratios: list[float] = []
        self._factor: float | None = None

    def seconds_if_whole(self, seconds: float, size: int, *, is_split: bool) -> float | None:
        """Notes the passes of a step, and returns the time of their rows in whole micro-batches, if that is known."""
        if not is_split:
            self._whole_seconds_per_size = seconds / size if size else None
            self._split_seconds_per_size = []
            return seconds
        if self._whole_seconds_per_size:
            self._split_seconds_per_size.append(seconds / size)
            if len(self._split_seconds_per_size) == _NUM_COMPARED_STEPS:
                ratio = median(self._split_seconds_per_size) / self._whole_seconds_per_size
                self._ratios = [*self._ratios[-8:], ratio]
                # A lower ratio comes from the warm-up of a new shape, and a higher one from a busy moment.
                self._factor = min(max(median(self._ratios), 1.0), self._num_ranks)
                self._whole_seconds_per_size = None
        return None if self._factor is None else seconds / self._factor
