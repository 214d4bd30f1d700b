"""PowerSGD's low-rank compression (Vogels et al. 2019), whose two factors are averaged one after the other.

The numbers are the lines of the paper's Algorithm 1, which `algorithms/powersgd/algorithm.py` lists. The approximation
is closer than that of `projection.py`, but it needs two all-reduces in sequence, which the caller runs.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

import torch
from torch import nn

from pushreduce.compression.error_feedback import ErrorFeedback, Tensors
from pushreduce.compression.matrices import first_right, matrix_shapes, orthonormalise, without_empty_columns


class PowerIteration:
    """Compresses the matrices among `parameters` that are larger than their factors. It stores one copy of them.

    A round calls `lefts`, `rights` and `approximations`.

    Args:
        rank: the compression rank r.
        seed: the seed of the initial Q.
        feeds_back: whether a residual is added to the next gradient. Otherwise the caller replaces `residuals` by
            their mean over the ranks, which is added to the next approximation.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        rank: int,
        seed: int,
        dtype: torch.dtype,
        *,
        feeds_back: bool,
    ) -> None:
        self._parameters = parameters
        shapes = {
            i: shape for i, shape in matrix_shapes(parameters).items() if rank * sum(shape) < prod(shape)
        }
        sizes = list(map(prod, shapes.values()))
        self.residuals = torch.zeros(sum(sizes), dtype=dtype, device=parameters[0].device)
        """A flat buffer of the residuals. `feedback` has a view [rows, columns] for each matrix, by its index."""
        parts = zip(shapes.items(), self.residuals.split(sizes), strict=True)
        memory = {index: part.view(shape) for (index, shape), part in parts}
        self.feedback = ErrorFeedback(dict(enumerate(parameters)), memory)
        self._first_rights = {
            index: first_right(index, columns, rank, seed).to(self.residuals)
            for index, (_, columns) in shapes.items()
        }
        self.last_rights = dict(self._first_rights)
        """Each matrix's Q of the last round, which is the same on all workers."""
        self._feeds_back = feeds_back
        self._own: list[torch.Tensor] = []  # M_i
        self._bases: list[torch.Tensor] = []  # P
        self._own_rights: list[torch.Tensor] = []

    def lefts(self, gradients: Tensors) -> list[torch.Tensor]:
        """Returns each M_i Q (3). A matrix without a gradient sends zeros and keeps its residual."""
        if self._feeds_back:  # Algorithm 2, (7)
            self.feedback.add(
                {i: gradient for i, gradient in gradients.items() if i in self.feedback.residuals}
            )
        self._own = [self._own_matrix(index, gradients) for index in self.feedback.residuals]
        starts = (without_empty_columns(last, self._first_rights[i]) for i, last in self.last_rights.items())
        return [m @ start for m, start in zip(self._own, starts, strict=True)]

    def rights(self, mean_lefts: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Returns each M_i^T P (5, 6)."""
        self._bases = orthonormalise(mean_lefts)
        self._own_rights = [m.T @ left for m, left in zip(self._own, self._bases, strict=True)]
        return self._own_rights

    def approximations(self, mean_rights: Sequence[torch.Tensor], weight: float) -> list[torch.Tensor]:
        """Returns each P Q^T (11), and updates the residuals. It clears the matrices' `.grad` to reuse that memory.

        Args:
            weight: this rank's weight in the means, which a residual includes unless it is fed back.
        """
        results = []
        for (index, residual), left, own_right, right in zip(
            self.feedback.residuals.items(), self._bases, self._own_rights, mean_rights, strict=True
        ):
            m = self._own.pop(0)
            self.last_rights[index] = right
            if self._feeds_back:
                results.append(left @ right.T)
                residual.addmm_(left, own_right.T, alpha=-1)  # Algorithm 2, (9)
            else:
                results.append(torch.addmm(residual, left, right.T))
                torch.addmm(m, left, own_right.T, beta=weight, alpha=-weight, out=residual)
            self._parameters[index].grad = None
        return results

    def abandon(self) -> None:
        """Ends a round after `lefts`, because no rank has a gradient."""
        self._own = []

    def restore(self, residuals: Tensors, rights: Tensors) -> None:
        """Restores the residuals and each Q. A matrix that was uncompressed until now starts with a zero residual."""
        self.feedback.restore(residuals)
        for index, last in self.last_rights.items():
            right = rights.get(index, last)
            if right.shape == last.shape:  # Otherwise r has changed.
                self.last_rights[index] = right.to(self.residuals)

    def _own_matrix(self, index: int, gradients: Tensors) -> torch.Tensor:
        residual = self.feedback.residuals[index]
        if index not in gradients:
            return residual.new_zeros(()).expand_as(residual)  # This takes no memory.
        if self._feeds_back:
            return residual
        return gradients[index].to(residual.dtype).reshape(residual.shape)
