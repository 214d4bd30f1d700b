"""Handles embeddings with `max_norm`, whose forward pass shrinks a row only on the ranks that look it up."""

from __future__ import annotations

import warnings

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage


class NormLimits:
    """Makes all ranks of all-reduce SGD shrink the rows that any of them has shrunk, as one machine would."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm = algorithm
        is_served = isinstance(algorithm, EarlyAverage) and algorithm.communicator.size > 1
        self._embeddings = _limited_embeddings(algorithm) if is_served else []
        self.weights = {module.weight for module, _ in self._embeddings}
        """The weights whose changes in a forward pass reach all ranks."""

    def share(self) -> None:
        """Shrinks each row that is within its limit on another rank. It is collective if the model has such limits."""
        algorithm = self._algorithm
        if isinstance(algorithm, EarlyAverage) and algorithm.works_alone:
            return
        for index, (module, limit) in enumerate(self._embeddings):
            weight = module.weight.data
            rounding = torch.finfo(weight.dtype).eps + 1e-6
            is_within = (weight.norm(module.norm_type, dim=1) <= limit * (1 + rounding)).cpu()
            mean = algorithm.communicator.average(is_within.float(), f"max_norm.{algorithm.number}.{index}")
            rows = ((mean > 0) & ~is_within).nonzero().to(weight.device)
            nn.functional.embedding(rows, weight, max_norm=limit, norm_type=module.norm_type)


def check_norm_limits(algorithm: Algorithm, *, has_outer_step: bool) -> None:
    """Reports an embedding whose rows will shrink sharply, under an algorithm that `NormLimits` does not serve.

    An outer optimizer's momentum would carry those rows through zero, and identical replicas would drift apart.
    """
    may_drift = algorithm.replicas_are_identical and algorithm.communicator.size > 1
    if isinstance(algorithm, EarlyAverage) or not (has_outer_step or may_drift):
        return
    for module, limit in _limited_embeddings(algorithm):
        if module.weight.detach().norm(module.norm_type, dim=1).max() > 1.5 * limit:
            warnings.warn(
                f"{algorithm.name_of(module.weight)} has rows far above its max_norm, which this algorithm would "
                f"shrink on single ranks: call weight.data.renorm_({module.norm_type:g}, 0, {limit:g}) before you "
                "wrap the optimizer",
                stacklevel=1,
            )


def _limited_embeddings(algorithm: Algorithm) -> list[tuple[nn.Embedding | nn.EmbeddingBag, float]]:
    """Returns the trained embeddings that have a `max_norm`, each with that limit."""
    trained = set(algorithm.parameters.parameters)
    return [
        (module, module.max_norm)
        for module in algorithm.model.modules()
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm and module.weight in trained
    ]
