"""Takes weight decay out of a matrix's change, so that a row that only decays is sent as zeros.

Such a row, for example that of a token which no batch has used, changes far less than the others in its block. Their
quantisation error would drown it. Its change is a multiple of its weights c, with the same factor a in all such rows.
A worker therefore sends a exactly, and compresses only

    change - a c

The factor is read from the rows themselves, so it suits any optimizer and schedule. It is 0 if no row only decays.
"""

from __future__ import annotations

import torch

_NUM_FIRST_COLUMNS = 8
_MAX_DECAY_PER_CHANGE = 2.0
"""The largest |a c| / |change|. A row that has shrunk by more, such as a pruned one, says nothing about the others."""


def remove_decay(change: torch.Tensor, weights: torch.Tensor, num_steps: int) -> torch.Tensor:
    """Subtracts a c from `change` [rows, columns] in place, and returns a as a scalar. It does not wait for a GPU.

    Args:
        weights: c [rows, columns].
        num_steps: the largest number of steps in the change, each of which has rounded the weights.
    """
    tolerance = (2 * num_steps + 4) * torch.finfo(change.dtype).eps
    first = slice(_NUM_FIRST_COLUMNS)
    if (
        change.device.type == "cpu"
        and not _factors(change[:, first], weights[:, first], tolerance).isfinite().any()
    ):
        return change.new_zeros(())
    factors = _factors(change, weights, tolerance)
    limit = change.norm().div_(weights.norm()).mul_(-_MAX_DECAY_PER_CHANGE)
    # Rows that a script resets decay less than the others. But a row that has not changed at all takes precedence.
    factor = torch.where(factors >= limit, factors, 0.0).amin().mul_(factors.amax() < 0)
    change.addcmul_(weights, factor, value=-1).masked_fill_(factors.sub_(factor).abs_() <= tolerance, 0.0)
    return factor


def _factors(change: torch.Tensor, weights: torch.Tensor, tolerance: float) -> torch.Tensor:
    """Returns the factor of each row [rows, 1], or -inf if its entries have not all shrunk by the same one."""
    ratios = change / weights
    lowest, highest = ratios.amin(1, keepdim=True), ratios.amax(1, keepdim=True)
    only_decays = (highest <= 0) & (highest - lowest <= tolerance)
    return torch.where(only_decays, lowest.lerp(highest, 0.5), -torch.inf)
