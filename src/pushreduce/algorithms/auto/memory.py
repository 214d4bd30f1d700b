"""Finds out how much of a GPU's memory a job leaves free, and says how much a forecast and local steps need.

Memory is counted in copies of the trained weights in float32. A step has two peaks. The forward and backward passes
hold the activations. The update comes when those have been freed, so what an algorithm needs only then often fits into
a GPU that the passes fill.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from pushreduce.algorithms.auto.candidates import ALL_REDUCE, FORECAST
from pushreduce.communication.runtime.devices import gpu_memory

_FRAGMENTED_SHARE = 0.02
"""The share of a GPU's memory that is left for the gaps between the allocator's blocks, and for CUDA's libraries."""
_NEGLIGIBLE_SHARE = 0.03
"""The share of a GPU's free memory that is taken to stay free, before a pass has shown how much it needs."""
_ASSUMED_RISE = 0.25
"""The share of the activations by which later steps may exceed the peak, if their variation has not been measured."""
_RISE_PER_SPREAD = 6.0
"""Later steps may exceed the peak by this many times the mean gap between the peaks that have been compared.

The largest of evenly distributed peaks is expected one such gap above those seen. The rest allows for bad luck.
"""
_COPIES_OF_MEASURING = 32
"""The free memory for each timed element, in float32 values. Timing takes up to a quarter of that."""
_MIN_TIMED_ELEMENTS = 1 << 10


class Copies(NamedTuple):
    """An amount of memory at the two peaks of a step."""

    in_passes: float
    in_update: float

    def holds(self, need: Copies) -> bool:
        """Returns whether this much room is enough for `need` at both peaks."""
        return self.in_passes >= need.in_passes and self.in_update >= need.in_update


UNLIMITED = Copies(math.inf, math.inf)
FOR_FORECAST = Copies(in_passes=5, in_update=6)
"""The need of a forecast in any format. Its messages are encoded during the passes, and sometimes during the update."""
FOR_LOCAL_STEPS = Copies(in_passes=4, in_update=4)
"""The need of local steps that do not offload their state, with their intermediate results."""


def held_copies(algorithm: str, settings: dict[str, Any], *, has_residuals: bool = False) -> float:
    """Returns the least memory that a choice occupies on a GPU at all times.

    Args:
        has_residuals: whether all-reduce SGD has taken a width that needs them.
    """
    if algorithm == ALL_REDUCE.algorithm:
        return float(has_residuals)
    if algorithm == FORECAST.algorithm:
        return 4.0
    return 0.0 if settings.get("offload") else 1.5


class MemoryWatch:
    """Follows the memory that a job would need on this rank's GPU without an algorithm. It does nothing on a CPU.

    Call `end_passes` before each update and `end_step` after it, for as long as `room` may depend on them.

    The allocator knows only the highest peak so far. Two things show how much the steps' peaks vary: the rise of that
    record, and the total bytes that each step's passes allocate, which grow with the size of a padded batch.
    """

    def __init__(self, parameters: Sequence[torch.Tensor], optimizer: torch.optim.Optimizer) -> None:
        self._parameters = parameters
        self._optimizer = optimizer
        self._gpu = parameters[0].device if parameters and parameters[0].device.type == "cuda" else None
        self._bytes_per_copy = 4 * sum(parameter.numel() for parameter in parameters)
        self._peak_bytes = 0.0
        self._is_first_step = True
        self._peak_has_trials = False
        """Whether `_peak_bytes` includes cuDNN's trials. It then counts only until the next passes have ended."""
        self._peak_has_state = False
        """Whether the optimizer had its state during some passes."""
        self._peaks: list[float] = []
        """`_peak_bytes` after each step."""
        self._volumes: list[float] = []
        """The bytes per row that the passes of each step but the first have allocated, including those freed again."""
        self._volume_at_start: int | None = None
        self._free_in_update = 0.0
        """The most bytes that an update has been found to leave free. They do not depend on the batch."""

    def end_passes(self, held: float, num_rows: int = 1) -> None:
        """Notes the passes of a step. Only a step's first call counts for the variation.

        Args:
            held: the `held_copies` of the running algorithm, here and in the other methods.
            num_rows: the rows that the passes have computed, if that number changes with the ranks' speeds.
        """
        if self._gpu is None:
            return
        if self._peak_has_trials:
            self._peak_bytes = 0.0
            self._peak_has_trials = False
        self._read_peak(held)
        self._peak_has_state |= bool(self._optimizer.state)
        if self._volume_at_start is not None and num_rows > 0:
            self._volumes.append((self._total_volume() - self._volume_at_start) / num_rows)
        self._volume_at_start = None

    def end_step(self, held: float) -> None:
        """Notes the update of a step."""
        if self._gpu is None:
            return
        self._read_peak(held)
        self._peaks.append(self._peak_bytes)
        self.begin_passes()

    def begin_passes(self) -> None:
        """Starts counting what the passes of a step allocate. `end_step` does so too."""
        if self._gpu is None:
            return
        self._volume_at_start = self._total_volume()
        if self._is_first_step:
            self._is_first_step = False
            self._peak_has_trials = gpu_memory.forget_trials(self._gpu)

    def room(self, held: float, *, has_trained: bool, are_uneven: bool | None) -> Copies:
        """Returns the memory that is free for an algorithm in the place of the running one, after all reserves.

        Args:
            has_trained: whether a pass has run. Otherwise only a little memory is sure to stay free.
            are_uneven: whether a script's divided batches differ clearly in size. It is None for other jobs.
        """
        if self._gpu is None:
            return UNLIMITED
        self._read_peak(held)
        allocated_bytes = torch.cuda.memory_allocated(self._gpu)
        usable_bytes = (1 - _FRAGMENTED_SHARE) * (gpu_memory.free_bytes(self._gpu) + allocated_bytes)
        resting_bytes = allocated_bytes - held * self._bytes_per_copy
        in_passes = usable_bytes - self._peak_bytes
        in_update = usable_bytes - resting_bytes - self._update_bytes()
        if has_trained:
            self._free_in_update = in_update = max(in_update, self._free_in_update)
            in_passes -= self._reserve_bytes(max(self._peak_bytes - resting_bytes, 0), are_uneven)
            in_passes -= 0 if self._peak_has_state else self._state_bytes()
        else:
            in_passes *= _NEGLIGIBLE_SHARE
        in_update = max(in_update, in_passes)  # The peak so far may show more room than the estimate.
        return Copies(max(in_passes, 0) / self._bytes_per_copy, max(in_update, 0) / self._bytes_per_copy)

    def timed_elements(self) -> int:
        """Returns the number of weights, or fewer if the GPU now lacks the room to time an average of all."""
        num_elements = self._bytes_per_copy // 4
        if self._gpu is None:
            return num_elements
        fitting = gpu_memory.free_bytes(self._gpu) // (4 * _COPIES_OF_MEASURING)
        return min(num_elements, max(fitting, _MIN_TIMED_ELEMENTS))

    def _read_peak(self, held: float) -> None:
        assert self._gpu is not None
        # The running maximum outlasts a reset of the allocator's record.
        own_bytes = gpu_memory.peak_bytes(self._gpu) - held * self._bytes_per_copy
        self._peak_bytes = max(self._peak_bytes, own_bytes)

    def _total_volume(self) -> int:
        # An allocator other than torch's own may not count this.
        return int(torch.cuda.memory_stats(self._gpu).get("allocated_bytes.all.allocated", 0))

    def _reserve_bytes(self, activation_bytes: float, are_uneven: bool | None) -> float:
        """Returns the bytes by which the peak of a later step may exceed the highest so far."""
        assumed_bytes = _ASSUMED_RISE * activation_bytes
        peaks = self._peaks[1:]  # The first step lacks the optimizer's state, and includes a warm-up.
        num_gaps = max(len(peaks), len(self._volumes)) - 1
        if num_gaps < 1:
            return assumed_bytes
        spread_bytes = peaks[-1] - peaks[0] if peaks else 0.0
        if any(self._volumes):
            spread_bytes = max(spread_bytes, activation_bytes * (1 - min(self._volumes) / max(self._volumes)))
        rise_bytes = min(_RISE_PER_SPREAD * spread_bytes / num_gaps, activation_bytes)
        if are_uneven is None:
            return rise_bytes
        # A rank's part of an even batch changes while the speeds are being learnt, but does not go on growing.
        return max(rise_bytes, assumed_bytes) if are_uneven else min(rise_bytes, assumed_bytes)

    def _state_bytes(self) -> int:
        """Returns the size of the optimizer's state, which is taken to be Adam's unless the optimizer is SGD."""
        num_moments = 2
        if isinstance(self._optimizer, torch.optim.SGD):
            num_moments = any(group["momentum"] for group in self._optimizer.param_groups)
        return num_moments * sum(parameter.nbytes for parameter in self._parameters)

    def _update_bytes(self) -> int:
        """Returns the bytes that an update needs beyond those that are allocated now."""
        num_bytes = sum(parameter.nbytes for parameter in self._parameters if parameter.grad is None)
        if not self._optimizer.state:
            num_bytes += self._state_bytes()
        # Unless it is fused, Adam computes the denominators of all weights at once.
        is_fused = all(group.get("fused") for group in self._optimizer.param_groups)
        return num_bytes if is_fused else num_bytes + self._state_bytes() // 2
