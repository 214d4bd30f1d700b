"""The arithmetic of the outer optimizer on one fragment. The equations are those of `algorithm.py`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.components.hidden_matrices import hidden_matrices
from pushreduce.algorithms.localsgd.isotropic import make_isotropic
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.localsgd.whitening import whiten
from pushreduce.communication.interface.flat import FlatParameters, in_cpu_pieces, row_elements

EQUALISED: dict[str, Callable[[nn.Module], list[nn.Parameter]]] = {
    "isoloco": hidden_matrices,
    "whitened": lambda model: [each for each in model.parameters() if each.dim() > 1],
}
"""The outer optimizers that change singular values, each with the function that finds its matrices."""


class Matrix(NamedTuple):
    """The place of a matrix in its fragment."""

    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    def view_of(self, values: torch.Tensor) -> torch.Tensor:
        return values[self.offset :].as_strided(self.shape, self.strides)


def equalised_in(model: nn.Module, parameters: FlatParameters, outer: str) -> set[int]:
    """Returns the indices of the parameters whose singular values the outer optimizer changes."""
    chosen = set(EQUALISED[outer](model)) if outer in EQUALISED else set()
    return {index for index, each in enumerate(parameters.parameters) if each in chosen}


class OuterStep:
    """Updates a fragment's y and u. All tensors are vectors of the fragment's length.

    Given the outer gradient, each entry of the result depends only on the same entries of y and u.

    Args:
        layout: the result of `fragments.layout_of`.
        equalised: the result of `equalised_in`.
        device: where matrices are whitened.
    """

    def __init__(
        self,
        settings: LocalSGDSettings,
        layout: Mapping[int, torch.Tensor],
        equalised: set[int],
        device: torch.device,
    ) -> None:
        self._settings, self._device = settings, device
        self.sizes = {index: each.numel() for index, each in layout.items()}
        """The elements of each parameter, by its index."""
        self.matrices: list[Matrix] = []
        offset = 0
        for index, view in layout.items():
            if index in equalised and view.dim() == 2:
                self.matrices.append(Matrix(offset, view.size(), view.stride()))
            elif index in equalised and view.dim() > 2:
                row = row_elements(view)
                self.matrices.append(Matrix(offset, (view.numel() // row, row), (row, 1)))
            offset += view.numel()

    def by_parameter(self, values: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return values.split(list(self.sizes.values()))

    def equalise(self, gradient: torch.Tensor, momentum: torch.Tensor) -> None:
        """Changes the singular values of the matrices in `gradient`."""
        for each in self.matrices:
            matrix = each.view_of(gradient)
            # An entry that has never changed, such as a pruned weight, must not take a share of the others' change.
            is_still = matrix.logical_not().logical_and_(each.view_of(momentum).logical_not())
            if self._settings.outer == "whitened":
                whiten(matrix, self._device)
            else:
                make_isotropic(matrix)
            matrix.masked_fill_(is_still, 0.0)

    def apply(
        self,
        weights: torch.Tensor,
        momentum: torch.Tensor,
        gradient: torch.Tensor,
        *,
        gamma: float = 1.0,
        is_late_part: bool = False,
    ) -> None:
        """Runs equations 5 and 6, and overwrites `gradient`.

        Args:
            is_late_part: whether to amend the previous step, as if its d had included this one. The step is linear.
        """
        settings, have_changed = self._settings, self._have_changed(gradient)
        for d, stored in in_cpu_pieces(gradient, momentum):  # The step takes the place of d.
            u = stored.to(d.dtype)
            stored.copy_((u if is_late_part else u.mul_(settings.outer_momentum)).add_(d))  # (5)
            if settings.outer != "slowmo":
                d.add_(d if is_late_part else u, alpha=settings.outer_momentum)
            elif not is_late_part:
                d.copy_(u)
        if have_changed is not None:  # Momentum alone must not move a layer that has been frozen.
            torch_private.foreach_mul_(self.by_parameter(gradient), have_changed.unbind())
        weights.sub_(gradient, alpha=settings.outer_lr * gamma)  # (6)

    def _have_changed(self, gradient: torch.Tensor) -> torch.Tensor | None:
        """Returns whether each parameter has an outer gradient, or None if all are known to have one."""
        parts = self.by_parameter(gradient)
        if gradient.device.type == "cpu" and all(part[-1] != 0 or part.any() for part in parts):
            return None
        return torch.stack(torch_private.foreach_norm(parts, math.inf)) != 0
