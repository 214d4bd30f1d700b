"""Gradients and updates as matrices [rows, columns]: which of them are worth it, and where a power iteration begins."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate

import numpy as np
import torch
from torch import nn

_NOTHING_NEW = 1e-3
"""Share of a column's norm that those before it must leave. A direction is as inexact as rounding over that share, and
what is left of the next column may be no more than that: so it must be above the root of float32's rounding."""


class Matrix:
    """The gradient of one parameter: a row for each index of its first dimension.

    Args:
        parameter: and its `index` among all that are trained.
        rest: memory [rows, columns] for what the part of low rank leaves.
        first_right: the first Q [columns, r].
    """

    def __init__(
        self, parameter: nn.Parameter, index: int, rest: torch.Tensor, first_right: torch.Tensor
    ) -> None:
        self.parameter, self.index, self.rest = parameter, index, rest
        self.right = self._first_right = first_right
        """Q of the last round, the same on all workers."""

    def begin(self) -> torch.Tensor:
        """The Q that the next round begins with."""
        return without_empty_columns(self.right, self._first_right)


def without_empty_columns(factor: torch.Tensor, first: torch.Tensor) -> torch.Tensor:
    """Columns that found nothing begin anew, as in `first`: after a gradient of zeros all would stay empty for ever."""
    return torch.where(factor.any(dim=-2, keepdim=True), factor, first)


def orthonormalise(matrices: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Of each matrix [rows, r] orthonormal columns that span the same; zeros for those that the ones before them span.

    Of such a column rounding alone is left: scaled up, another direction on every type of processor.
    """
    of_shape: dict[torch.Size, list[int]] = {}  # those that one call can do
    for index, matrix in enumerate(matrices):
        of_shape.setdefault(matrix.shape, []).append(index)
    stacks = [torch.stack([matrices[index] for index in indices]) for indices in of_shape.values()]
    bases: dict[int, torch.Tensor] = {}
    for indices, stack in zip(of_shape.values(), orthonormalise_stacks(stacks), strict=True):
        bases |= zip(indices, stack.unbind(), strict=True)
    return [bases[index] for index in range(len(matrices))]


def orthonormalise_stacks(stacks: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """The same of tensors [matrices, rows, r]."""
    if not stacks:
        return []
    bases, are_independent = [], []
    for stack in stacks:
        basis, triangle = torch.linalg.qr(stack)
        diagonal = triangle.diagonal(dim1=-2, dim2=-1)
        is_new = diagonal.abs() > _NOTHING_NEW * torch.linalg.vector_norm(triangle, dim=-2)
        are_independent.append(is_new.all(dim=-1))
        bases.append(basis * diagonal.sign().unsqueeze(-2))  # as below
    places = [(number, i) for number, stack in enumerate(stacks) for i in range(len(stack))]
    # A device is waited for once, here.
    for (number, i), is_independent in zip(places, torch.cat(are_independent).tolist(), strict=True):
        if not is_independent:
            bases[number][i] = _without_dependent_columns(stacks[number][i])
    return bases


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


def larger_than_factors(parameters: Sequence[nn.Parameter], rank: int) -> dict[int, tuple[int, int]]:
    """Those of `matrix_shapes` that have more elements than their two factors of that rank."""
    shapes = matrix_shapes(parameters)
    return {index: each for index, each in shapes.items() if rank * sum(each) < each[0] * each[1]}


def first_right(index: int, num_columns: int, rank: int, seed: int) -> torch.Tensor:
    """The first Q of a parameter, float64 [num_columns, rank]: standard normal, and the same on all workers."""
    return torch.from_numpy(np.random.default_rng([seed, index]).standard_normal((num_columns, rank)))


def find_matrices(
    parameters: Sequence[nn.Parameter], rank: int, seed: int, dtype: torch.dtype
) -> tuple[list[Matrix], torch.Tensor]:
    """The gradients that are larger than their two factors of that rank; and all their `rest` as one [num_elements]."""
    shapes = larger_than_factors(parameters, rank)
    sizes = [rows * columns for rows, columns in shapes.values()]
    rests = torch.zeros(sum(sizes), dtype=dtype, device=parameters[0].device)
    matrices = [
        Matrix(parameters[index], index, rest.view(shape), first_right(index, shape[1], rank, seed).to(rests))
        for (index, shape), rest in zip(shapes.items(), rests.split(sizes), strict=True)
    ]
    return matrices, rests


def places_of(indices: Iterable[int], parameters: Sequence[nn.Parameter]) -> list[list[int]]:
    """Of each of these matrices its index, its first element among those of all parameters, rows and columns."""
    begins = list(accumulate((parameter.numel() for parameter in parameters), initial=0))
    shapes = matrix_shapes(parameters)
    return [[index, begins[index], *shapes[index]] for index in indices]


def as_gradient_of(parameter: nn.Parameter, gradient: torch.Tensor) -> torch.Tensor:
    """In the parameter's shape, type and order of memory (channels_last), which fused optimizers rely on."""
    gradient = gradient.view(parameter.shape).to(parameter.dtype)
    if gradient.stride() == parameter.stride():
        return gradient
    return torch.empty_like(parameter, requires_grad=False).copy_(gradient)
