"""The multiple of the plain mean change that an outer step takes besides its whitened step (`--outer-floor`).

While the loss falls fast, the weights keep moving in a few directions, which whitening shortens. Later they oscillate
in those directions, and the shorter step is what helps. Either of two signs shows that they do not oscillate yet:
successive changes point the same way, or they are too small to overshoot. Noise can hide the first sign.
"""

from __future__ import annotations

import math

import torch

_NUM_SAMPLED = 1024
_COSINES, _STEPS_OF_COSINES = (0.88, 0.96), 4
"""The floor rises from 0 to its limit between these cosines, for changes of that many steps. Momentum alone gives 0.7.
Longer changes are less alike, so their cosine is first raised to the square root of that number over their steps.
"""
_FIRST_SHARE, _FIRST_STEPS = 0.75, 24
"""The first change gets this share. It fades out over as many further steps, which may have reached the minimum."""
_SMALL_STEP = 3.5e-5
"""Weights that move this far in a step get half of the floor. That is about what Adam does at a rate of 1e-4."""


class Floor:
    """The floor of one fragment. It depends only on the last two means, so a host that joins needs no state for it."""

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.previous: torch.Tensor | None = None
        """A sample of the last mean change. It is None at the start of training, and empty if it is unknown."""

    def after(self, change: torch.Tensor, gain: float, num_steps: int) -> torch.Tensor:
        """Returns the multiple of this mean change [length] to add, with its `Gain`, on the change's device."""
        sample = change[:: len(change) // _NUM_SAMPLED | 1].clone()
        norm = sample.norm().clamp_(min=torch.finfo(sample.dtype).tiny)
        previous, self.previous = self.previous, sample.div_(norm)
        # Each entry counts by its square, so that rows which have hardly changed do not make the others look small.
        size = sample.square().norm() * norm * (gain / (num_steps * _SMALL_STEP))
        share = size.square_().add_(1.0).reciprocal_()
        if previous is None:
            share.clamp_(min=_FIRST_SHARE * min(2 - num_steps / _FIRST_STEPS, 1.0))
        elif previous.shape == sample.shape:
            (low, high), power = _COSINES, math.sqrt(_STEPS_OF_COSINES / max(num_steps, _STEPS_OF_COSINES))
            cosine = (previous.to(sample) * sample).sum().clamp_(min=0.0).pow_(power)
            share = torch.maximum(share, cosine.clamp_(max=high).sub_(low).div_(high - low))
        return share.mul_(gain * self.limit)
