"""Gradients and updates as matrices [rows, columns], with the building blocks of a power iteration on them.

A stack batches matrices of equal shape, such as a Transformer's layers, into one tensor [matrices, rows, columns].
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

import numpy as np
import torch
from torch import nn

from pushreduce.communication.interface.flat import FlatParameters

_INDEPENDENCE_THRESHOLD = 1e-3
"""The share of a column's norm that must remain after projecting out the earlier columns, for it to be independent.

A direction's error is the rounding error divided by this share, and a remainder of that size may appear in the next
column. The share must therefore exceed the square root of float32's rounding error.
"""


def without_empty_columns(factor: torch.Tensor, first: torch.Tensor) -> torch.Tensor:
    """Replaces zero columns by those of `first`. Otherwise one zero gradient would leave them all zero for ever."""
    return torch.where(factor.any(dim=-2, keepdim=True), factor, first)


def orthonormalise(matrices: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns an orthonormal basis for each matrix [rows, r], with zeros in place of linearly dependent columns.

    Only rounding error remains of such a column. Normalising it would give a different direction on each type of
    hardware.
    """
    by_shape: dict[torch.Size, list[int]] = {}  # Matrices of the same shape are handled in one call.
    for index, matrix in enumerate(matrices):
        by_shape.setdefault(matrix.shape, []).append(index)
    stacks = [torch.stack([matrices[index] for index in indices]) for indices in by_shape.values()]
    bases: dict[int, torch.Tensor] = {}
    for indices, stack in zip(by_shape.values(), orthonormalise_stacks(stacks), strict=True):
        bases |= zip(indices, stack.unbind(), strict=True)
    return [bases[index] for index in range(len(matrices))]


def orthonormalise_stacks(stacks: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the bases of `orthonormalise` for matrices that are stacked as [matrices, rows, r]."""
    if not stacks:
        return []
    if stacks[0].device.type != "cpu":
        return _orthonormalise_without_branches(stacks)
    bases = []
    are_independent = []
    for stack in stacks:
        basis, triangle = torch.linalg.qr(stack)
        diagonal = triangle.diagonal(dim1=-2, dim2=-1)
        is_new = diagonal.abs() > _INDEPENDENCE_THRESHOLD * torch.linalg.vector_norm(triangle, dim=-2)
        are_independent.append(is_new.all(dim=-1))
        bases.append(basis * diagonal.sign().unsqueeze(-2))  # These signs match Gram-Schmidt below.
    places = [(number, i) for number, stack in enumerate(stacks) for i in range(len(stack))]
    for (number, i), is_independent in zip(places, torch.cat(are_independent).tolist(), strict=True):
        if not is_independent:
            bases[number][i] = _without_dependent_columns(stacks[number][i])
    return bases


def _orthonormalise_without_branches(stacks: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Orthonormalises matrices without asking which have dependent columns, which would wait for an accelerator.

    If A = Q R, then Gram-Schmidt on A gives Q times the result of Gram-Schmidt on R. The small R of all stacks are
    processed together, so the number of kernels depends on r and hardly on the number of matrices.
    """
    bases, triangles = zip(*map(torch.linalg.qr, stacks), strict=True)
    by_shape: dict[torch.Size, list[int]] = {}
    for index, triangle in enumerate(triangles):
        by_shape.setdefault(triangle.shape[1:], []).append(index)
    results: dict[int, torch.Tensor] = {}
    for indices in by_shape.values():
        together = torch.cat([triangles[index] for index in indices])
        least = _INDEPENDENCE_THRESHOLD * torch.linalg.vector_norm(together, dim=-2, keepdim=True)
        small = torch.zeros_like(together)
        for j in range(together.shape[-1]):
            remainder = together[..., j : j + 1]
            for _ in range(2):
                remainder = remainder.baddbmm(small, small.mT @ remainder, alpha=-1)
            norm = torch.linalg.vector_norm(remainder, dim=-2, keepdim=True)
            small[..., j : j + 1] = torch.where(norm > least[..., j : j + 1], remainder / norm, 0.0)
        for index, own in zip(indices, small.split([len(stacks[index]) for index in indices]), strict=True):
            results[index] = bases[index] @ own
    return [results[index] for index in range(len(stacks))]


def _without_dependent_columns(matrix: torch.Tensor) -> torch.Tensor:
    """Orthonormalises by Gram-Schmidt. QR would fill a dependent column with a direction that distorts later ones."""
    basis = torch.zeros_like(matrix)
    for j, column in enumerate(matrix.unbind(1)):
        before = basis[:, :j]
        remainder = column
        for _ in range(2):  # A single pass is too inexact in float32.
            remainder = remainder - before @ (before.T @ remainder)
        norm = torch.linalg.vector_norm(remainder)
        is_new = norm > _INDEPENDENCE_THRESHOLD * torch.linalg.vector_norm(column)
        basis[:, j] = torch.where(is_new, remainder / norm, 0.0)
    return basis


def matrix_shapes(parameters: Sequence[nn.Parameter]) -> dict[int, tuple[int, int]]:
    """Returns the rows and columns of every parameter with at least two dimensions, by index."""
    return {
        index: (parameter.shape[0], parameter.shape[1:].numel())
        for index, parameter in enumerate(parameters)
        if parameter.dim() > 1
    }


def first_right(index: int, num_columns: int, rank: int, seed: int) -> torch.Tensor:
    """Returns a parameter's initial Q, float64 [num_columns, rank]. It is standard normal and equal on all workers."""
    return torch.from_numpy(np.random.default_rng([seed, index]).standard_normal((num_columns, rank)))


def matrix_positions(indices: Iterable[int], parameters: Sequence[nn.Parameter]) -> list[list[int]]:
    """Returns [index, offset in the flattened parameters, rows, columns] for each of these matrices."""
    begins = list(accumulate((parameter.numel() for parameter in parameters), initial=0))
    shapes = matrix_shapes(parameters)
    return [[index, begins[index], *shapes[index]] for index in indices]


def as_gradient_of(parameter: nn.Parameter, gradient: torch.Tensor) -> torch.Tensor:
    """Converts to the parameter's shape, dtype and memory format (such as channels_last), as fused optimizers need."""
    gradient = gradient.view(parameter.shape).to(parameter.dtype)
    if gradient.stride() == parameter.stride():
        return gradient
    return torch.empty_like(parameter, requires_grad=False).copy_(gradient)


class Stack:
    """A batch of the parameters at `indices`, which all have the same `shape` as matrices.

    Low-rank compression approximates a matrix by P Q^T, with a left factor P [rows, r] and a right factor Q
    [columns, r]. It finds them by power iteration, which starts from a random Q.

    Args:
        rank: the number r of columns of each factor.
        seed: the seed of the random Q.
    """

    def __init__(
        self, flat: FlatParameters, indices: list[int], shape: tuple[int, int], rank: int, seed: int
    ) -> None:
        self.indices = indices
        self.parameters = [flat.parameters[index] for index in indices]
        self.memory = torch.zeros(len(indices), *shape, dtype=flat.payload_dtype, device=flat.device)
        self.views = [
            matrix.view(own.shape) for matrix, own in zip(self.memory, self.parameters, strict=True)
        ]
        """Views of `memory`, each in the shape of its parameter."""
        self.first_right = torch.stack([first_right(i, shape[1], rank, seed) for i in indices]).to(
            self.memory
        )
        """The random Q from which power iteration starts [matrices, columns, r]."""


def stacks_of(flat: FlatParameters, ranks: Mapping[int, int], seed: int) -> list[Stack]:
    """Groups the parameters in `ranks`, which maps an index to its r, into stacks of equal shape and r."""
    shapes = matrix_shapes(flat.parameters)
    groups: dict[tuple[tuple[int, int], int], list[int]] = {}
    for index, rank in ranks.items():
        groups.setdefault((shapes[index], rank), []).append(index)
    return [Stack(flat, indices, shape, rank, seed) for (shape, rank), indices in groups.items()]


def times(matrices: torch.Tensor, factors: torch.Tensor) -> torch.Tensor:
    """Returns `matrices @ factors` for factors with few columns. MKL computes the transpose three times as fast."""
    return (factors.mT @ matrices.mT).mT


def restore_factors(saved: Sequence[torch.Tensor], first: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the saved factors on the device of `first`, or `first` itself if they were saved with a different r."""
    if [basis.shape for basis in saved] != [basis.shape for basis in first]:
        return first
    return [basis.to(like) for basis, like in zip(saved, first, strict=True)]
