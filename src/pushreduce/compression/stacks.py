"""Batches matrices of equal shape, such as a Transformer's layers, into one tensor [matrices, rows, columns]."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.compression.matrices import first_right, matrix_shapes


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
        self.indices, self.parameters = indices, [flat.parameters[index] for index in indices]
        self.memory = torch.zeros(len(indices), *shape, dtype=flat.payload_dtype, device=flat.device)
        self.views = [each.view(own.shape) for each, own in zip(self.memory, self.parameters, strict=True)]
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
    if [each.shape for each in saved] != [each.shape for each in first]:
        return first
    return [each.to(like) for each, like in zip(saved, first, strict=True)]
