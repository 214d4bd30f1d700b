"""Warns if a script masks single entries of a gradient under a low-rank method, whose factors cannot leave them out."""

from __future__ import annotations

import warnings

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.communication.interface.remedies import remedy
from pushreduce.optimizer.guards.guard import Guard

_WATCHED_STEPS = 12
_PERIOD_STEPS = 256
_MAX_SIDE = 64
_MIN_MASKED_SHARE = 0.05
"""Two ReLUs that are never active together also leave an entry without a gradient, but such pairs are rarer."""


class MaskedGradients(Guard):
    """Watches a corner of each matrix for entries that stay zero while their row and their column do not."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._name_of = algorithm.name_of
        self._late_reads = LateReads()
        self._num_steps = 0
        self._matrices = [parameter for parameter in algorithm.parameters.parameters if parameter.dim() > 1]
        self._masks: dict[torch.Tensor, torch.Tensor] = {}

    def before_step(self) -> None:
        self._late_reads.read_all()
        step = self._num_steps % _PERIOD_STEPS
        self._num_steps += 1
        if step >= _WATCHED_STEPS:
            return
        before = self._masks
        self._masks = {}
        for matrix in before if step else self._matrices:
            if matrix.grad is not None and not matrix.grad.is_sparse:
                is_used = matrix.grad[:_MAX_SIDE].flatten(1)[:, :_MAX_SIDE] != 0
                mask = is_used.any(0) & is_used.any(1, keepdim=True) & ~is_used
                self._masks[matrix] = mask & before[matrix] if step else mask
        if step == _WATCHED_STEPS - 1 and self._masks:
            self._late_reads.add(
                torch.stack([mask.float().mean() for mask in self._masks.values()]), self._warn
            )

    def _warn(self, shares: list[float]) -> None:
        for matrix, share in zip(self._masks, shares, strict=True):
            if share >= _MIN_MASKED_SHARE:
                self._matrices = []
                warnings.warn(
                    f"single entries of {self._name_of(matrix)} get no gradient, but low-rank compression and damping "
                    "move them: if they must stay as they are, reset them after each step, or "
                    + remedy('use compression="2bit"'),
                    stacklevel=1,
                )
                return


def has_low_rank(algorithm: Algorithm) -> bool:
    """Returns whether an algorithm compresses or damps with low-rank factors, and so needs `MaskedGradients`."""
    settings = getattr(algorithm, "settings", None)
    sent_rank = getattr(getattr(settings, "chosen_compression", None), "rank", None)
    return bool(sent_rank or getattr(settings, "matrix_rank", 0) or getattr(settings, "damped_rank", 0))
