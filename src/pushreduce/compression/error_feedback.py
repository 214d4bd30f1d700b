"""Error feedback: a rank keeps what compression leaves out as a residual, and adds it to its next message.

Whatever the format, over any number of rounds,

    sum of all ranks' values = number of ranks x sum of the means + sum of the ranks' residuals
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from pushreduce import torch_private

Tensors = Mapping[int, torch.Tensor]
"""One tensor per parameter, by the parameter's index among the trained ones."""


class ErrorFeedback:
    """The residuals of some parameters. A format removes from them, in place, what it sends.

    Args:
        parameters: tensors with the shapes and strides of the parameters.
        memory: zeroed memory for each residual, in the layout that the format needs. It must have a view in the
            parameter's shape.
    """

    def __init__(self, parameters: Tensors, memory: Tensors) -> None:
        self.residuals = dict(memory)
        """The residuals, which are also the state in a checkpoint."""
        self._layouts = {index: parameters[index] for index in memory}
        self._shaped = {index: residual.view(parameters[index].shape) for index, residual in memory.items()}

    def add(self, values: Tensors, weight: float = 1.0) -> None:
        """Adds `weight` times the values, each in its parameter's shape, to their residuals."""
        if values:
            torch_private.foreach_add_(
                [self._shaped[index] for index in values], list(values.values()), alpha=weight
            )

    def decay(self, factor: float) -> None:
        """Multiplies all residuals by `factor`, so that old values are forgotten instead of being conserved."""
        torch_private.foreach_mul_(list(self.residuals.values()), factor)

    def flush_into(self, values: Tensors) -> None:
        """Moves the residuals into values that are about to be sent uncompressed."""
        for index, residual in self._shaped.items():
            values[index].add_(residual)
        self.reset()

    def reset(self) -> None:
        """Sets all residuals to zero."""
        for residual in self.residuals.values():
            residual.zero_()

    def reset_unless(self, is_finite: torch.Tensor) -> None:
        """Sets all residuals to zero unless the boolean scalar is true, without waiting for an accelerator.

        The finite elements of a gradient that has overflowed may be huge, so removing only the others is not enough.
        """
        if is_finite.device.type != "cpu":
            overflowed = ~is_finite
            for residual in self.residuals.values():
                residual.masked_fill_(overflowed, 0.0)
        elif not is_finite:
            self.reset()

    def restore(self, saved: Tensors) -> None:
        """Restores its share of saved residuals, which any format may have left. Missing ones become zero."""
        for index, shaped in self._shaped.items():
            if index not in saved:
                shaped.zero_()
            else:
                shaped.copy_(shaped_like(self._layouts[index], saved[index]))


def shaped_like(parameter: torch.Tensor, residual: torch.Tensor) -> torch.Tensor:
    """Returns a residual of any format in its parameter's shape. A flat one is in the parameter's memory order."""
    if residual.dim() == 1:
        return views_of(residual.contiguous(), [parameter])[0]
    return residual.reshape(parameter.shape)


def refuse_lost_residuals(
    saved: Tensors, feedbacks: Sequence[ErrorFeedback], remedy: str, when: str = "now"
) -> None:
    """Raises ValueError if a saved residual belongs to none of `feedbacks`. All ranks come to the same result."""
    if saved.keys() - {index for feedback in feedbacks for index in feedback.residuals}:
        raise ValueError(
            f"the state holds residuals of some gradients that would be sent uncompressed {when}: {remedy}, or "
            "start a new run"
        )


def in_pieces(tensors: Tensors, max_elements: int) -> list[dict[int, torch.Tensor]]:
    """Groups consecutive tensors up to a size. A larger one stands alone, so that it alone has to be cut."""
    pieces: list[dict[int, torch.Tensor]] = []
    filled = 0
    for index, tensor in tensors.items():
        filled += tensor.numel()
        if not pieces or filled > max_elements:
            pieces.append({})
            filled = tensor.numel()
        pieces[-1][index] = tensor
    return pieces


def views_of(flat: torch.Tensor, parameters: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns consecutive views of `flat` with the shapes and the strides of `parameters`, which must be dense."""
    views = []
    offset = flat.storage_offset()
    for parameter in parameters:
        views.append(flat.as_strided(parameter.size(), parameter.stride(), offset))
        offset += parameter.numel()
    return views
