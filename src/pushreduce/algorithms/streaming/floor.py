"""The part of the plain mean change that an outer step takes besides its whitened step (`--outer-floor`).

While the loss falls fast, the weights keep moving in a few directions, which whitening shortens. Later they oscillate
in those directions, and the shorter step is what helps. The angle between successive changes tells the two cases apart.
"""

from __future__ import annotations

import torch

_NUM_SAMPLED = 1024
_HORIZON_STEPS, _MIN_STEPS = 32, 4
"""The floor follows the correlation that would remain after the first number of steps. Changes of fewer steps than the
second are hardly more alike than those of that many.
"""


class Floor:
    """The floor of one fragment. It depends only on the last two means, so a host that joins needs no state for it."""

    def __init__(self, limit: float) -> None:
        self.limit = limit
        self.previous: torch.Tensor | None = None
        """A sample of the last mean change. If it is None, the next step has the whole floor. If it is empty, none."""

    def after(self, change: torch.Tensor, num_steps: int) -> torch.Tensor:
        """Returns the multiple of this mean change [length] to add, as a number on the change's device."""
        sample = change[:: len(change) // _NUM_SAMPLED | 1].clone()
        sample /= sample.norm().clamp_(min=torch.finfo(sample.dtype).tiny)
        previous, self.previous = self.previous, sample
        cosine = sample.new_ones(()) if previous is None else sample.new_zeros(())
        if previous is not None and previous.shape == sample.shape:
            cosine = (previous.to(sample) * sample).sum()
        return cosine.clamp_(0.0, 1.0).pow_(_HORIZON_STEPS / max(num_steps, _MIN_STEPS)).mul_(self.limit)
