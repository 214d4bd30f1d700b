"""Keeps the rounding errors of a spike in the gradient from returning after the script has clipped that spike."""

from __future__ import annotations

from collections.abc import Collection

import torch

from pushreduce import torch_private
from pushreduce.compression.error_feedback import ErrorFeedback, Tensors

_KEPT_SHRINKAGE = 1.25
"""The factor by which a gradient's norm may fall in one step before its residual shrinks with it."""
_DECAY_OF_SHARE = 0.8
"""The factor by which a rank's usual share may fall in one step, so that a spike of several steps stands out."""


class SpikeGuard:
    """Shrinks each residual when its gradient does, so the sum of the values is not conserved after such a fall.

    Args:
        rounds_means: whether this rank also rounds parts of the means, or its host's sum. Its residuals then hold
            errors of the other ranks' spikes too.
    """

    def __init__(self, feedback: ErrorFeedback, *, rounds_means: bool) -> None:
        self._residuals = feedback.residuals
        self._rounds_means = rounds_means
        self.norms = next(iter(self._residuals.values())).new_zeros(len(self._residuals))
        """For each residual, the norm of the values whose errors it holds. With 0, it does not shrink."""
        self.shares = torch.ones_like(self.norms)
        """The usual ratio of this rank's norm to the mean's, up to 1. It is small for a small part of a batch."""

    def before_sending(self, gradients: Tensors) -> None:
        """Shrinks the residuals of the gradients whose norms have fallen."""
        if not gradients:
            return
        norms = self._norms_of(gradients)
        # DDP's hook gets zeros in place of a missing gradient.
        norms = torch.where(norms == 0, self.norms, norms)
        factors = (_KEPT_SHRINKAGE * norms / self.norms).nan_to_num_(nan=1.0).clamp_(max=1.0)
        self.norms = norms
        if not factors.is_cpu or factors.min() < 1:
            torch_private.foreach_mul_(list(self._residuals.values()), factors.unbind())

    def after_receiving(self, means: Tensors) -> None:
        """Notes the norms of the means, if this rank has rounded them."""
        if not self._rounds_means:
            return
        norms = self._norms_of(means)
        shares = (self.norms / norms).nan_to_num_(nan=1.0).clamp_(max=1.0)
        self.norms = torch.maximum(self.norms, self.shares * norms)
        self.shares = torch.maximum(shares, _DECAY_OF_SHARE * self.shares)

    def spare(self, indices: Collection[int]) -> None:
        """Lets some residuals be sent whole the next time."""
        for place, index in enumerate(self._residuals):
            if index in indices:
                self.norms[place].zero_()

    def _norms_of(self, values: Tensors) -> torch.Tensor:
        """Returns a norm for each residual, which is the previous one if it has no value."""
        norms = torch_private.foreach_norm(list(values.values()), 2, self.norms.dtype)
        own = dict(zip(values, norms, strict=True))
        pairs = zip(self._residuals, self.norms, strict=True)
        return torch.stack([own.get(index, last) for index, last in pairs])
