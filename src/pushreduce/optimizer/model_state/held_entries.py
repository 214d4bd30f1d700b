"""Keeps the entries that a script resets after every step, such as pruned weights, through drains.

An algorithm sees the weights after the optimizer's update and before the script undoes it. During training that does
no harm, because the script also undoes whatever the algorithm adds. But no reset follows a drain, so those entries are
put back here. For the same reason, a parameter that the script clamps to a fixed range is clamped again, and
the zeros of a script that prunes just before a drain are kept.

Finding them takes a copy of the parameter, so only parameters that the script writes to are followed. Checksums before
and after the script's turn show which those are. They are taken now and then, and after any sign of a new write.
"""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Sequence

import numpy as np
import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.differing import sums_of_bits
from pushreduce.communication.interface.broadcast import digest_of
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.host_copy import LateReads
from pushreduce.communication.interface.remedies import remedy

_FIRST_CHECKS = (1, 2, 8)
_CHECK_EVERY_STEPS = 32
_PATIENCE_CHECKS = 4
_MIN_PRUNED_SHARE = 0.005


class _Followed:
    """One parameter that the script writes to between steps."""

    def __init__(self, parameter: torch.Tensor) -> None:
        self.parameter = parameter
        self.values = parameter.detach().clone()
        """The values as the script last left them."""
        self.is_held = torch.ones_like(self.values, dtype=torch.bool)
        """Whether the script has undone each entry's latest change, if it has had one."""
        self._has_moved = torch.zeros_like(self.is_held)
        self.has_undone = self.is_held.new_zeros(())
        self.num_idle_checks = self.num_writes_seen = 0
        self._follows_step = False
        self._extent = self._extent_after_step = _extent_of(self.values)
        self.limits = torch.full_like(self._extent, torch.inf)
        """The extent to which the script clamps the parameter. It is infinite on a side that has no clamp."""

    def after_script(self) -> None:
        is_same = self.parameter == self.values
        extent = _extent_of(self.parameter.data)
        self.limits.masked_fill_(extent > self.limits, torch.inf)
        is_undone = self._has_moved.logical_and_(is_same)
        self.has_undone |= is_undone.any()
        self.is_held.logical_and_(is_same).logical_or_(is_undone)
        # Without a step, these may be a drain's values, which the script will not return to.
        if self._follows_step:
            self.values.copy_(self.parameter.data)
            self._find_limits(extent, ~is_same)
        self._follows_step = False

    def _find_limits(self, extent: torch.Tensor, is_new: torch.Tensor) -> None:
        """Updates `limits` with the bounds to which the script seems to have clamped the parameter.

        A clamp cuts the extent back to what it was. Unlike a reset, it also brings new entries to that value.
        """
        has_new = torch.stack([(is_new & (self.values == end)).any() for end in (-extent[0], extent[1])])
        is_clamped = has_new & (extent == self._extent) & (extent < self._extent_after_step)
        self.limits = torch.where(is_clamped, extent, self.limits)
        self._extent = extent

    def after_step(self) -> None:
        self._follows_step = True
        self._extent_after_step = _extent_of(self.parameter.data)
        torch.ne(self.parameter, self.values, out=self._has_moved)


class HeldEntries:
    """The entries of `parameters` that a script holds at fixed values. No step waits for a GPU because of it."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        self._late_reads = LateReads()
        self._followed: dict[int, _Followed] = {}
        self._agreed: list[tuple[_Followed, torch.Tensor]] = []
        self._ranges: list[tuple[torch.Tensor, float, float]] = []
        self._zeros: dict[int, torch.Tensor] = {}
        self._steps_between_drains = [1, 0]  # Before the last drain, and since then.
        self._checksums: torch.Tensor | None = None
        self._versions = self._num_steps = 0
        self._signs_of_writes = (0, False)
        self._has_missed_check = False

    def before_step(self, *, sample_has_changed: bool) -> None:
        """Looks at what the script has done since `after_step`."""
        signs = self._sum_of_versions() - self._versions, sample_has_changed
        if signs[0] > self._signs_of_writes[0] or signs[1] > self._signs_of_writes[1]:
            self._num_steps = 0
        self._signs_of_writes = signs
        self._agreed = []
        self._ranges = []
        self._zeros = {}
        self._late_reads.read_all()
        if self._checksums is not None:
            self._late_reads.add(sums_of_bits(self._parameters) != self._checksums, self._follow)
            self._checksums = None
            self._has_missed_check = False
        self.before_drain()

    def after_step(self) -> None:
        for followed in self._followed.values():
            followed.after_step()
        self._num_steps += 1
        self._steps_between_drains[1] += 1
        self._versions = self._sum_of_versions()
        if self._num_steps in _FIRST_CHECKS or self._num_steps % _CHECK_EVERY_STEPS == 0:
            self._checksums = sums_of_bits(self._parameters)

    def before_drain(self) -> None:
        if self._checksums is not None:
            # A write before a drain is usually a load, which is not worth a copy. But drains may meet every check.
            if self._has_missed_check:
                self._follow((sums_of_bits(self._parameters) != self._checksums).tolist())
            self._has_missed_check = True
        self._checksums = None
        for followed in self._followed.values():
            followed.after_script()

    def note_zeros(self, *, sample_has_new_zeros: bool) -> None:
        """Remembers the zeros before a drain, if the script has set weights to zero since the last step."""
        # If a drain follows every step, keeping the zeros would hide the resets by which held entries are found.
        has_written = sample_has_new_zeros and self._num_steps > 0 and self._steps_between_drains != [1, 1]
        if self._steps_between_drains[1] > 0:
            self._steps_between_drains = [self._steps_between_drains[1], 0]
        indices = range(len(self._parameters)) if has_written else self._zeros
        masks = ((index, self._parameters[index] == 0) for index in indices if index not in self._followed)
        # A parameter of only zeros may be waiting for its first update, and a few zeros arise by rounding.
        self._zeros = {
            i: mask for i, mask in masks if mask.numel() * _MIN_PRUNED_SHARE < mask.sum() < mask.numel()
        }

    def unexplained(self) -> list[torch.Tensor]:
        """Returns the parameters that the script changes after every step, other than by a reset or a clamp."""
        return [
            followed.parameter
            for followed in self._followed.values()
            if followed.num_writes_seen > 0
            and not (followed.num_idle_checks or followed.has_undone or followed.limits.isfinite().any())
        ]

    def after_drain(self, communicator: Communicator) -> None:
        """Puts back the entries that all ranks hold at the same values. It is collective."""
        own = {
            index: digest_of(followed.values.where(followed.is_held, torch.nan))
            for index, followed in self._followed.items()
            if followed.has_undone
        }
        limits = {index: followed.limits.tolist() for index, followed in self._followed.items()}
        zeros = {index: digest_of(mask) for index, mask in self._zeros.items()}
        by_rank, limits_by_rank, zeros_by_rank = zip(
            *communicator.allgather((own, limits, zeros)), strict=True
        )
        self._zeros = {index: self._zeros[index] for index in sorted(set(zeros).intersection(*zeros_by_rank))}
        for index, mask in self._zeros.items():
            if len({digests[index] for digests in zeros_by_rank}) > 1:
                mask.copy_(_true_on_all(communicator, mask))
                warnings.warn(
                    "the ranks have zeros in different weights, and only those that all share stay zero: if the script "
                    "prunes, " + remedy("do that inside consensus(), where all ranks have the same weights"),
                    stacklevel=1,
                )
        self._agreed = []
        self._ranges = []
        for index in set(limits).intersection(*limits_by_rank):
            below, above = (max(of_rank[index][side] for of_rank in limits_by_rank) for side in (0, 1))
            if min(below, above) < torch.inf:
                self._ranges.append((self._parameters[index], -below, above))
        for index in sorted(set(own).intersection(*by_rank)):
            followed = self._followed[index]
            are_equal = len({digests[index] for digests in by_rank}) == 1
            self._agreed.append(
                (followed, followed.is_held if are_equal else _held_by_all(communicator, followed))
            )
        self.put_back()

    def put_back(self) -> None:
        """Writes the entries on which the last drain has agreed."""
        for index, mask in self._zeros.items():
            self._parameters[index].data.masked_fill_(mask, 0.0)
        for parameter, lowest, highest in self._ranges:
            parameter.data.clamp_(lowest, highest)
        for followed, is_held in self._agreed:
            torch.where(is_held, followed.values, followed.parameter.data, out=followed.parameter.data)

    def _follow(self, are_written: list[bool]) -> None:
        for index, is_written in enumerate(are_written):
            if (followed := self._followed.get(index)) is not None:
                followed.num_idle_checks = 0 if is_written else followed.num_idle_checks + 1
                followed.num_writes_seen += is_written
                if followed.num_idle_checks == _PATIENCE_CHECKS:
                    del self._followed[index]
            elif is_written:
                self._followed[index] = _Followed(self._parameters[index])

    def _sum_of_versions(self) -> int:
        return sum(map(torch_private.version_of, self._parameters))


def _extent_of(values: torch.Tensor) -> torch.Tensor:
    """Returns the negated minimum and the maximum [2]."""
    return torch.stack([-values.min(), values.max()])


def _true_on_all(communicator: Communicator, mask: torch.Tensor) -> torch.Tensor:
    """Returns the intersection of the ranks' masks, on the CPU. It is collective."""
    own = mask.cpu().numpy()
    masks = communicator.allgather(zlib.compress(np.packbits(own).tobytes(), 1))
    bits = np.bitwise_and.reduce(
        [np.frombuffer(zlib.decompress(compressed), np.uint8) for compressed in masks]
    )
    return torch.from_numpy(np.unpackbits(bits, count=own.size).astype(bool).reshape(own.shape))


def _held_by_all(communicator: Communicator, followed: _Followed) -> torch.Tensor:
    """Returns the entries that all ranks hold at the same values, if they hold different ones. It is collective."""
    is_held = _true_on_all(communicator, followed.is_held)
    values = followed.values.cpu()[is_held]
    if len(set(communicator.allgather(digest_of(values)))) > 1:
        is_held[is_held.clone()] = (torch.stack(communicator.allgather(values)) == values).all(dim=0)
    return is_held.to(followed.values.device)
