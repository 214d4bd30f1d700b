"""Matrices of one shape, as a Transformer's layers, as one tensor [matrices, rows, columns]: one call does for all."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.compression.matrices import first_right, matrix_shapes


class Stack:
    """Of the parameters that have these `indices`, all of one `shape` as matrices.

    Args:
        rank: r, and `seed`, of the first Q.
    """

    def __init__(
        self, flat: FlatParameters, indices: list[int], shape: tuple[int, int], rank: int, seed: int
    ) -> None:
        self.indices, self.parameters = indices, [flat.parameters[index] for index in indices]
        self.memory = torch.zeros(len(indices), *shape, dtype=flat.payload_dtype, device=flat.device)
        self.views = [each.view(own.shape) for each, own in zip(self.memory, self.parameters, strict=True)]
        """Of `memory`, each in its parameter's shape."""
        self.first_right = torch.stack([first_right(i, shape[1], rank, seed) for i in indices]).to(
            self.memory
        )
        """[matrices, columns, r]"""


def stacks_of(flat: FlatParameters, ranks: Mapping[int, int], seed: int) -> list[Stack]:
    """Of the parameters that `ranks` has an r for, by index."""
    shapes = matrix_shapes(flat.parameters)
    alike: dict[tuple[tuple[int, int], int], list[int]] = {}
    for index, rank in ranks.items():
        alike.setdefault((shapes[index], rank), []).append(index)
    return [Stack(flat, indices, shape, rank, seed) for (shape, rank), indices in alike.items()]


def times(matrices: torch.Tensor, factors: torch.Tensor) -> torch.Tensor:
    """`matrices @ factors`, of which the second have few columns: with those first, MKL takes a third of the time."""
    return (factors.mT @ matrices.mT).mT


def where_they_fit(saved: Sequence[torch.Tensor], first: list[torch.Tensor]) -> list[torch.Tensor]:
    """Factors of a state, on the device of the `first` ones; those, where it was saved with another r."""
    if [each.shape for each in saved] != [each.shape for each in first]:
        return first
    return [each.to(like) for each, like in zip(saved, first, strict=True)]
