"""Takes weight decay out of a matrix's change, so that a row that only decays is sent as zeros.

Such a row, for example that of a token which no batch has used, changes far less than the others in its block. Their
quantisation error would drown it. Its change is a multiple of its weights c, with the same factor a in all such rows.
A worker therefore sends a exactly, and compresses only

    change - a c

The factor is read from the rows themselves, so it suits any optimizer and schedule. It is 0 if no row only decays.
"""

from __future__ import annotations

from functools import reduce

import torch

from pushreduce.communication.interface.staging import Staging

_NUM_FIRST_COLUMNS = 8
_MAX_DECAY_PER_CHANGE = 2.0
"""The largest |a c| / |change|. A row that has shrunk by more, such as a pruned one, says nothing about the others."""


def remove_decay(
    change: torch.Tensor, weights: torch.Tensor, num_steps: int, staging: Staging | None = None
) -> torch.Tensor:
    """Subtracts a c from `change` [rows, columns] in place, and returns a as a scalar. It does not wait for a GPU.

    Args:
        weights: c [rows, columns].
        num_steps: the largest number of steps in the change, each of which has rounded the weights.
        staging: how to compute with the two matrices, if they may be in host memory.
    """
    staging = staging or Staging(change.device)
    first = slice(_NUM_FIRST_COLUMNS)
    tolerance = (2 * num_steps + 4) * torch.finfo(change.dtype).eps
    if (
        staging.device.type == "cpu"
        and not _factors(change[:, first], weights[:, first], tolerance).isfinite().any()
    ):
        return change.new_zeros(())
    by_piece = [(_factors(a, c, tolerance), a.norm(), c.norm()) for a, c in staging.pieces(change, weights)]
    parts, change_norms, weight_norms = zip(*by_piece, strict=True)
    factors = torch.cat(parts) if len(parts) > 1 else parts[0]
    limit = (
        reduce(torch.hypot, change_norms).div_(reduce(torch.hypot, weight_norms)).mul_(-_MAX_DECAY_PER_CHANGE)
    )
    # Rows that a script resets decay less than the others. But a row that has not changed at all takes precedence.
    # The comparison is strict, because the limit of a matrix of zeros is -inf, like its rows' factors.
    factor = torch.where(factors > limit, factors, 0.0).amin().mul_(factors.amax() < 0)
    for (a, c), own in zip(staging.pieces(change, weights, writes=1), parts, strict=True):
        a.addcmul_(c, factor, value=-1).masked_fill_(own.sub_(factor).abs_() <= tolerance, 0.0)
    return factor


def add_decay(change: torch.Tensor, weights: torch.Tensor, factor: torch.Tensor, sign: int) -> None:
    """Adds a c to `change`, or subtracts it if `sign` is -1."""
    if factor.device.type != "cpu" or factor != 0:
        # Unlike a fused operation, this rounds alike on all hardware.
        change.add_(weights * factor, alpha=sign)


def _factors(change: torch.Tensor, weights: torch.Tensor, tolerance: float) -> torch.Tensor:
    """Returns the factor of each row [rows, 1], or -inf if its entries have not all shrunk by the same one."""
    ratios = change / weights
    lowest = ratios.amin(1, keepdim=True)
    highest = ratios.amax(1, keepdim=True)
    only_decays = (highest <= 0) & (highest - lowest <= tolerance)
    return torch.where(only_decays, lowest.lerp(highest, 0.5), -torch.inf)
