"""Handles embeddings with `max_norm`, whose forward pass shrinks a row only on the ranks that look it up."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Sequence

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.communication.interface.communicator import Communicator

type Limited = tuple[nn.Embedding | nn.EmbeddingBag, float]


class NormLimits:
    """Makes all ranks shrink the rows that any of them has shrunk, as one machine would."""

    def __init__(self, communicator: Communicator, embeddings: Sequence[Limited], name: str) -> None:
        self._communicator = communicator
        self._embeddings = embeddings
        self._name = name
        self.weights = {module.weight for module, _ in self._embeddings}
        """The weights whose changes in a forward pass reach all ranks."""

    def share(self) -> None:
        """Shrinks each row that is within its limit on another rank. It is collective if the model has such limits."""
        for index, (module, limit) in enumerate(self._embeddings):
            weight = module.weight.data
            rounding = torch.finfo(weight.dtype).eps + 1e-6
            is_within = (weight.norm(module.norm_type, dim=1) <= limit * (1 + rounding)).cpu()
            mean = self._communicator.average(is_within.float(), f"{self._name}.{index}")
            rows = ((mean > 0) & ~is_within).nonzero().to(weight.device)
            nn.functional.embedding(rows, weight, max_norm=limit, norm_type=module.norm_type)


def check_norm_limits(algorithm: Algorithm, *, has_outer_step: bool) -> None:
    """Reports an embedding whose rows will shrink sharply, under an algorithm that `NormLimits` does not serve.

    An outer optimizer's momentum would carry those rows through zero, and identical replicas would drift apart.
    """
    may_drift = algorithm.replicas_are_identical and algorithm.communicator.size > 1
    if isinstance(algorithm, EarlyAverage) or not (has_outer_step or may_drift):
        return
    for module, limit in limited_embeddings(algorithm.model, algorithm.parameters.parameters):
        if module.weight.detach().norm(module.norm_type, dim=1).max() > 1.5 * limit:
            warnings.warn(
                f"{algorithm.name_of(module.weight)} has rows far above its max_norm, which this algorithm would "
                f"shrink on single ranks: call weight.data.renorm_({module.norm_type:g}, 0, {limit:g}) before you "
                "wrap the optimizer",
                stacklevel=1,
            )


def norm_limits_of(algorithm: Algorithm) -> NormLimits:
    """Returns the limits that an algorithm's ranks share, which are none except under all-reduce SGD."""
    is_served = isinstance(algorithm, EarlyAverage) and algorithm.communicator.size > 1
    embeddings = limited_embeddings(algorithm.model, algorithm.parameters.parameters) if is_served else []
    return NormLimits(algorithm.communicator, embeddings, f"max_norm.{algorithm.number}")


def limited_embeddings(model: nn.Module, parameters: Iterable[nn.Parameter]) -> list[Limited]:
    """Returns the embeddings of these parameters that have a `max_norm`, each with that limit."""
    trained = set(parameters)
    return [
        (module, module.max_norm)
        for module in model.modules()
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm and module.weight in trained
    ]
