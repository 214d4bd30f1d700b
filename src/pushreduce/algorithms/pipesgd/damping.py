"""Updates that are shorter in their largest directions, so that late gradients do not overshoot. Not in the paper.

Along a direction of curvature h, SGD with Nesterov momentum 0.9 converges up to a rate of 1.36 / h, and with gradients
that are a step old up to 0.25 / h (`tests/unit/algorithms/test_pipesgd_stability.py`). Few directions of a network are that steep,
and one that begins to swing is soon among the largest of the update. So of each matrix's update U [rows, columns],
whatever the optimizer, one power iteration that begins where the last one ended finds the largest part of rank r:

    P <- orthonormal columns that span U Q      (2)
    Q <- U^T P                                  (3)
    x <- x + U - (1 - share) P Q^T              (4)

With a share of a tenth these directions bear more than in SGD-AR, and all others keep the whole rate. Nothing is sent:
workers have the same U, and so compute the same, up to how their processors round.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.compression.matrices import matrix_shapes, orthonormalise_stacks, without_empty_columns
from pushreduce.compression.stacks import stacks_of, times, where_they_fit

_DIRECTIONS_PER_DAMPED = 4
"""A small matrix, as a classifier's last, would else have few left in which it learns at the whole rate."""


class Damping:
    """Of all matrices of a model; memory: one copy of them.

    Args:
        rank: r, but at most a quarter of a matrix's shorter side. So neither vectors are damped nor the head
            of a classifier of two or three classes. 0: nothing is.
        share: what is left of an update in those directions.
        seed: of the first Q.
    """

    def __init__(self, parameters: FlatParameters, rank: int, share: float, seed: int) -> None:
        ranks = {
            index: own
            for index, shape in matrix_shapes(parameters.parameters).items()
            if (own := min(rank, min(shape) // _DIRECTIONS_PER_DAMPED)) > 0
        }
        self.indices = list(ranks)
        """Of the parameters that are damped."""
        self._stacks, self._share = stacks_of(parameters, ranks, seed), share
        self.rights = [stack.first_right for stack in self._stacks]
        """Q, by stack."""

    @torch.no_grad()
    def before_update(self) -> None:
        """Notes where the parameters are."""
        for stack in self._stacks:
            torch._foreach_copy_(stack.views, list(stack.parameters))

    @torch.no_grad()
    def after_update(self) -> None:
        """Takes back most of the largest part of what they have moved since."""
        products = []
        for stack, right in zip(self._stacks, self.rights, strict=True):
            torch._foreach_sub_(stack.views, list(stack.parameters))  # -U, in `memory`
            products.append(times(stack.memory, without_empty_columns(right, stack.first_right)))
        lefts = orthonormalise_stacks(products)  # (2)
        self.rights = [times(each.memory.mT, p) for each, p in zip(self._stacks, lefts, strict=True)]  # (3)
        for stack, left, right in zip(self._stacks, lefts, self.rights, strict=True):
            torch.bmm(left, right.mT, out=stack.memory)
            torch._foreach_add_(list(stack.parameters), stack.views, alpha=1.0 - self._share)  # (4)

    def restore(self, rights: Sequence[torch.Tensor]) -> None:
        """Where r was another until now, the power iteration begins anew."""
        self.rights = where_they_fit(rights, [stack.first_right for stack in self._stacks])
