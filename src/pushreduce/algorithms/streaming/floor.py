"""The part of the plain mean change that an outer step takes besides its whitened step (`--outer-floor`).

While the loss falls fast, the weights keep moving in a few directions, which whitening shortens. Later they oscillate
in those directions, and the shorter step is what helps. The angle between successive changes tells the two cases apart.
"""

from __future__ import annotations

import math

import torch

_NUM_SAMPLED = 1024
_COSINES, _STEPS_OF_COSINES = (0.88, 0.96), 4
"""The floor rises from 0 to its limit between these cosines, for changes of that many steps. Momentum alone gives 0.7.
Longer changes are less alike, so their cosine is first raised to the square root of that number over their steps.
"""
_FIRST_SHARE = 0.75


class Floor:
    """The floor of one fragment. It depends only on the last two means, so a host that joins needs no state for it."""

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.previous: torch.Tensor | None = None
        """A sample of the last mean change. If it is None, the next step has most of the floor, and if empty none."""

    def after(self, change: torch.Tensor, num_steps: int) -> torch.Tensor:
        """Returns the multiple of this mean change [length] to add, as a number on the change's device."""
        sample = change[:: len(change) // _NUM_SAMPLED | 1].clone()
        sample /= sample.norm().clamp_(min=torch.finfo(sample.dtype).tiny)
        previous, self.previous = self.previous, sample
        if previous is None or previous.shape != sample.shape:
            return sample.new_full((), self.limit * _FIRST_SHARE * (previous is None))
        (low, high), power = _COSINES, math.sqrt(_STEPS_OF_COSINES / max(num_steps, _STEPS_OF_COSINES))
        cosine = (previous.to(sample) * sample).sum().clamp_(min=0.0).pow_(power)
        return cosine.clamp_(low, high).sub_(low).mul_(self.limit / (high - low))
