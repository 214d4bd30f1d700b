"""Updates that are shorter in their largest directions, so that late gradients do not overshoot. Not in the paper.

Along a direction of curvature h, SGD with Nesterov momentum 0.9 converges up to a rate of 1.36 / h, and with gradients
that are a step old up to 0.25 / h (`tests/unit/test_pipesgd_stability.py`). Few directions of a network are that steep,
and one that begins to swing is soon among the largest of the update. So of each matrix's update U [rows, columns],
whatever the optimizer, one power iteration that begins where the last one ended finds the largest part of rank r:

    P <- orthonormal columns that span U Q      (2)
    Q <- U^T P                                  (3)
    x <- x + U - (1 - share) P Q^T              (4)

With a share of a tenth these directions bear more than in SGD-AR, and all others keep the whole rate. Nothing is sent:
workers have the same U, and so compute the same, up to how their processors round.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch

from pushreduce.algorithms.parts.matrices import matrix_shapes, new_matrices, orthonormalise
from pushreduce.communication.contract.flat import FlatParameters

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
        self.matrices, _ = new_matrices(parameters.parameters, ranks, seed, parameters.payload_dtype)
        self._share = share

    def before_update(self) -> None:
        """Notes where the parameters are."""
        for matrix in self.matrices:
            matrix.rest.view(matrix.parameter.shape).copy_(matrix.parameter.detach())

    @torch.no_grad()
    def after_update(self) -> None:
        """Takes back most of the largest part of what they have moved since."""
        for matrix in self.matrices:
            before = matrix.rest.view(matrix.parameter.shape)
            torch.sub(matrix.parameter, before, out=before)  # U, in `rest`
        lefts = orthonormalise([matrix.rest @ matrix.begin() for matrix in self.matrices])  # (2)
        for matrix, left in zip(self.matrices, lefts, strict=True):
            matrix.right = matrix.rest.T @ left  # (3)
            largest = torch.mm(left, matrix.right.T, out=matrix.rest).view(matrix.parameter.shape)
            matrix.parameter.sub_(largest, alpha=1.0 - self._share)  # (4)

    def state(self) -> dict[int, torch.Tensor]:
        """Q, by the parameter's index."""
        return {matrix.index: matrix.right for matrix in self.matrices}

    def restore(self, state: Mapping[int, torch.Tensor]) -> None:
        """Where r was another until now, the power iteration begins anew."""
        for matrix in self.matrices:
            right = state.get(matrix.index, matrix.first_right)
            fits = right.shape == matrix.first_right.shape
            matrix.right = right.to(matrix.rest) if fits else matrix.first_right
