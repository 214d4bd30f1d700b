"""Gradients and updates as matrices [rows, columns]: which of them are worth it, and where a power iteration begins."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate

import numpy as np
import torch
from torch import nn

_NOTHING_NEW = 1e-3
"""Share of a column's norm that those before it must leave. A direction is as inexact as rounding over that share, and
what is left of the next column may be no more than that: so it must be above the root of float32's rounding."""


class Matrix:
    """The gradient or the update of one parameter: a row for each index of its first dimension.

    Args:
        parameter: and its `index` among all that are trained.
        rest: memory [rows, columns] for what the part of low rank leaves.
        first_right: the first Q [columns, r].
    """

    def __init__(
        self, parameter: nn.Parameter, index: int, rest: torch.Tensor, first_right: torch.Tensor
    ) -> None:
        self.parameter, self.index, self.rest = parameter, index, rest
        self.right = self.first_right = first_right
        """Q of the last round, the same on all workers."""

    def begin(self) -> torch.Tensor:
        """The Q that the next round begins with."""
        return without_empty_columns(self.right, self.first_right)


def without_empty_columns(factor: torch.Tensor, first: torch.Tensor) -> torch.Tensor:
    """Columns that found nothing begin anew, as in `first`: after a gradient of zeros all would stay empty for ever."""
    return torch.where(factor.any(dim=0), factor, first)


def orthonormalise(matrices: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Of each matrix [rows, r] orthonormal columns that span the same; zeros for those that the ones before them span.

    Of such a column rounding alone is left: scaled up, another direction on every type of processor.
    """
    if not matrices:
        return []
    of_shape: dict[torch.Size, list[int]] = {}  # those that one call can do
    for index, matrix in enumerate(matrices):
        of_shape.setdefault(matrix.shape, []).append(index)
    bases: dict[int, torch.Tensor] = {}
    are_independent = []
    for indices in of_shape.values():
        basis, triangle = torch.linalg.qr(torch.stack([matrices[index] for index in indices]))
        diagonal = triangle.diagonal(dim1=-2, dim2=-1)
        is_new = diagonal.abs() > _NOTHING_NEW * torch.linalg.vector_norm(triangle, dim=-2)
        are_independent.append(is_new.all(dim=-1))
        bases |= zip(indices, (basis * diagonal.sign().unsqueeze(-2)).unbind(), strict=True)  # as below
    # A device is waited for once, here.
    for index, is_independent in zip(bases, torch.cat(are_independent).tolist(), strict=True):
        if not is_independent:
            bases[index] = _without_dependent_columns(matrices[index])
    return [bases[index] for index in range(len(matrices))]


def _without_dependent_columns(matrix: torch.Tensor) -> torch.Tensor:
    """By Gram and Schmidt: what QR puts in the place of such a column takes its part of those behind it."""
    basis = torch.zeros_like(matrix)
    for j, column in enumerate(matrix.unbind(1)):
        before, rest = basis[:, :j], column
        for _ in range(2):  # once leaves too much of them in float32
            rest = rest - before @ (before.T @ rest)
        norm = torch.linalg.vector_norm(rest)
        is_new = norm > _NOTHING_NEW * torch.linalg.vector_norm(column)
        basis[:, j] = torch.where(is_new, rest / norm, 0.0)
    return basis


def matrix_shapes(parameters: Sequence[nn.Parameter]) -> dict[int, tuple[int, int]]:
    """Rows and columns of all that are no vectors, by index."""
    return {
        index: (parameter.shape[0], parameter.shape[1:].numel())
        for index, parameter in enumerate(parameters)
        if parameter.dim() > 1
    }


def find_matrices(
    parameters: Sequence[nn.Parameter], rank: int, seed: int, dtype: torch.dtype
) -> tuple[list[Matrix], torch.Tensor]:
    """`new_matrices` of the gradients that are larger than their two factors of that rank."""
    shapes = matrix_shapes(parameters)
    ranks = {index: rank for index, each in shapes.items() if rank * sum(each) < each[0] * each[1]}
    return new_matrices(parameters, ranks, seed, dtype)


def new_matrices(
    parameters: Sequence[nn.Parameter], ranks: Mapping[int, int], seed: int, dtype: torch.dtype
) -> tuple[list[Matrix], torch.Tensor]:
    """Of the parameters that `ranks` has an r for, by index; and all their `rest`, zeros, as one [num_elements].

    Args:
        seed: of the first Q, which are standard normal; the same on all workers.
    """
    shapes, sizes = matrix_shapes(parameters), [parameters[index].numel() for index in ranks]
    rests = torch.zeros(sum(sizes), dtype=dtype, device=parameters[0].device)
    matrices = []
    for (index, rank), rest in zip(ranks.items(), rests.split(sizes), strict=True):
        normal = np.random.default_rng([seed, index]).standard_normal((shapes[index][1], rank))
        first_right = torch.from_numpy(normal).to(rests)
        matrices.append(Matrix(parameters[index], index, rest.view(shapes[index]), first_right))
    return matrices, rests


def places_of(matrices: Sequence[Matrix], parameters: Sequence[nn.Parameter]) -> list[list[int]]:
    """Of each matrix its parameter's index, its first element among those of all parameters, rows and columns."""
    begins = list(accumulate((parameter.numel() for parameter in parameters), initial=0))
    return [[matrix.index, begins[matrix.index], *matrix.rest.shape] for matrix in matrices]


def as_gradient_of(parameter: nn.Parameter, gradient: torch.Tensor) -> torch.Tensor:
    """In the parameter's shape, type and order of memory (channels_last), which fused optimizers rely on."""
    gradient = gradient.view(parameter.shape).to(parameter.dtype)
    if gradient.stride() == parameter.stride():
        return gradient
    return torch.empty_like(parameter, requires_grad=False).copy_(gradient)
