"""The arithmetic of a round on one fragment of the weights. The lines are those of `algorithm.py`.

The work is done group by group. A group is the whole fragment, unless that is stored in host memory. It then consists
of as many parameters as a GPU can fetch at once, or of one larger parameter, which each operation fetches in pieces.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.families.fragments import decaying_in, layout_of
from pushreduce.algorithms.localsgd.outer_step import OuterStep
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.scaling import NUM_STATISTICS, StepRule, scaling_of, statistics_of
from pushreduce.algorithms.streaming.whitening import Floor, whiten_all
from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.host_copy import HostCopy, LateReads
from pushreduce.communication.interface.staging import Staging
from pushreduce.communication.interface.wire_format import WireFormat
from pushreduce.compression.differences import refuse_overflow
from pushreduce.compression.error_feedback import in_pieces, views_of
from pushreduce.compression.weight_decay import add_decay, remove_decay


class Offer(NamedTuple):
    """A worker's weights for a round."""

    snapshot: torch.Tensor
    num_steps: int
    untrained: list[int]
    """The indices of the parameters that the last step has not trained."""
    total: HostCopy | None = None
    """A number that is finite if the snapshot is. Only workers that may come and go have it."""
    rules: Sequence[StepRule] = ()
    """The step rule of each of the fragment's parameters, if the mean is to be scaled."""


class Gain(NamedTuple):
    factor: float
    """g, or 0 if the round holds no step. Momentum alone must not move y."""
    num_steps: int
    """The steps of the fastest worker."""
    floor: float | None = None
    """f, for a worker that has not seen the earlier rounds."""
    is_plain: bool = False
    """Whether y moves by g times the mean, because the changes are already those of an outer optimizer."""


class _Group(NamedTuple):
    elements: slice
    """The group's range of elements within the fragment."""
    layout: dict[int, torch.Tensor]
    step: OuterStep
    is_large: bool

    def views(self, vector: torch.Tensor) -> dict[int, torch.Tensor]:
        return dict(zip(self.layout, views_of(vector, list(self.layout.values())), strict=True))


class Fragment:
    """Some rows of the parameters. All vectors that its methods take have its `length`, and are stored by `staging`.

    Compression has no error feedback, except in the few blocks that hold parts of several parameters. One that changes
    slowly would otherwise follow the rounding errors of its neighbour.

    Args:
        elements: its place among all weights.
        num_workers: see `StreamingLocalSGD`.
    """

    def __init__(
        self,
        owner: Algorithm,
        settings: LocalSGDSettings,
        elements: slice,
        staging: Staging,
        wire_format: WireFormat | None,
        num_workers: int | None,
    ) -> None:
        self._flat = flat = owner.parameters
        self.elements = elements
        self.length = elements.stop - elements.start
        self._staging = staging
        self._is_fixed = num_workers is not None
        self.floor = Floor(settings.outer_floor)
        self.last_floor: torch.Tensor | None = None
        # A mean of more than two equal weights is rounded, but a mean of zeros is not.
        self._sends_changes = wire_format is not None or num_workers not in (1, 2) or self.floor.limit > 0
        self._sends_changes |= settings.outer == "scaled"
        self._keeps_snapshot = settings.delay_steps > 0
        outline = torch.empty(self.length, device="meta")
        self.layout = layout = layout_of(flat, outline, elements.start, by_rows=True)
        """The shape and the strides of each parameter's part, by the parameter's index."""
        is_quantised = wire_format is not None and "bit" in wire_format.name
        self.decaying = decaying_in(layout, flat, owner.optimizer) if is_quantised else []
        self.unchanged: dict[int, torch.Tensor] = {}
        """Whether the last offer has left each untrained parameter at y. Its rounding error is then not sent."""
        self.change_format(settings, wire_format)

    def change_format(self, settings: LocalSGDSettings, wire_format: WireFormat | None) -> None:
        """Takes over a number of bits with its outer step, and forgets the errors of the mixed blocks."""
        flat = self._flat
        layout = self.layout
        staging = self._staging
        self._whitens = settings.outer == "whitened"
        self.scales = settings.outer == "scaled"
        matrices = {index for index in layout if self._whitens and flat.parameters[index].dim() > 1}
        self.outer_step = OuterStep(settings, layout, matrices)
        self._groups = list(self._grouped(settings, matrices))
        size = wire_format.block_elements if wire_format else 1
        starts = _mixed_blocks([view.numel() for view in layout.values()], size)
        self.format = wire_format and wire_format.with_errors_of(np.array(starts, dtype=np.int64) // size)
        places = [place for start in starts for place in range(start, min(start + size, self.length))]
        self._places_on_host = torch.tensor(places, dtype=torch.int64, device="cpu")
        self._places = self._places_on_host.to(staging.device)
        self.mixed_places = self._places_on_host if staging.is_offloaded else self._places
        self.mixed_errors = staging.empty(len(places), flat.payload_dtype).zero_()
        sent_bytes = wire_format.num_bytes(self.length) if wire_format else 0
        num_unrounded = self._num_exact + (0 if wire_format else self.length)
        self.num_bytes = sent_bytes + num_unrounded * flat.payload_dtype.itemsize

    def _grouped(self, settings: LocalSGDSettings, matrices: set[int]) -> Iterator[_Group]:
        limit = self._staging.max_elements
        end = 0
        for layout in in_pieces(self.layout, limit):
            length = sum(view.numel() for view in layout.values())
            end += length
            # Only contiguous rows can be copied in the background.
            is_large = length > limit and all(view.is_contiguous() for view in layout.values())
            yield _Group(slice(end - length, end), layout, OuterStep(settings, layout, matrices), is_large)

    # -- line 2 ----------------------------------------------------------------------------------------------------

    def write_change(
        self,
        values: torch.Tensor,
        offer: Offer | None,
        weights: torch.Tensor,
        weight: float,
        num_workers: int,
    ) -> torch.Tensor:
        """Fills `values` with w_i (s_i - y) less its weight decay, and returns the numbers that are sent exactly.

        These are the factor of each `decaying` matrix, and then the statistics if the mean is to be scaled.
        """
        self.unchanged = {}
        factors: dict[int, torch.Tensor] = {}
        lengths: list[torch.Tensor] = []
        if offer is not None and (offer.num_steps or self.format is None):
            for group in self._groups:
                factors |= self._write_group(group, values, offer, weights, weight, lengths)
        else:
            origin = None if self._sends_changes else weights
            for piece, y in self._staging.pieces(values, origin, writes=1, creates=1):
                piece.zero_() if y is None else piece.copy_(y)
        exact = torch.zeros(self._num_exact, dtype=values.dtype, device=self._staging.device)
        if factors:
            exact[: len(factors)] = torch.stack([factors[index] for index in self.decaying])
        if offer is not None and lengths:
            rules = self._rules_of(offer, weight, factors)
            exact[len(factors) :] = statistics_of(torch.cat(lengths), rules, num_workers).flatten()
        return exact

    @property
    def _num_exact(self) -> int:
        return len(self.decaying) + NUM_STATISTICS * len(self.layout) * self.scales

    def _rules_of(self, offer: Offer, weight: float, factors: dict[int, torch.Tensor]) -> torch.Tensor:
        """Returns the argument of `statistics_of`. A matrix that has a factor has no decay left in its message."""
        device = self._staging.device
        rows = [(rule.noise_factor, rule.decay * offer.num_steps * weight) for rule in offer.rules]
        rules = torch.tensor(rows, dtype=self._flat.payload_dtype, device="cpu")
        rules = (
            (pinned_memory.copy_of(rules) if device.type == "cuda" else rules).to(device, non_blocking=True).T
        )
        if factors:
            zero = rules.new_zeros(())
            rules[1].mul_(torch.stack([factors.get(index, zero) for index in self.layout]) == 0)
        return rules

    def _lengths_in(self, group: _Group, change: torch.Tensor) -> torch.Tensor:
        """Returns the length of each parameter's part of a group's change."""
        by_piece = [
            torch.stack(torch_private.foreach_norm(group.step.by_parameter(piece), 2))
            for (piece,) in self._staging.pieces(change)
        ]
        return reduce(torch.hypot, by_piece)

    def _write_group(
        self,
        group: _Group,
        values: torch.Tensor,
        offer: Offer,
        weights: torch.Tensor,
        weight: float,
        lengths: list[torch.Tensor],
    ) -> dict[int, torch.Tensor]:
        """Returns the factors of the decay, and appends to `lengths` if the mean is to be scaled."""
        staging = self._staging
        vectors = [tensor[group.elements] for tensor in (values, offer.snapshot, weights)]
        is_rounded = weight != 1.0 or (self._sends_changes and self.format is None)
        writes = 1 + (is_rounded and self._keeps_snapshot)
        with staging.fetched(*(() if group.is_large else vectors), writes=writes, creates=1) as copies:
            change, snapshot, weights = copies or vectors
            untrained = [index for index in offer.untrained if index in group.layout and self.format]
            changes, snapshots, before = map(group.views, (change, snapshot, weights))
            for index in untrained:
                pairs = staging.pieces(snapshots[index], before[index])
                dtype = self._flat.parameters[index].dtype
                self.unchanged[index] = reduce(
                    torch.logical_and, [(s == y.to(dtype)).all() for s, y in pairs]
                )
            for pieces in staging.pieces(change, snapshot, weights, writes=writes, creates=1):
                self._weigh(*pieces, weight=weight)
            for index in untrained:
                for (piece,) in staging.pieces(changes[index], writes=1):
                    piece.masked_fill_(self.unchanged[index], 0.0)
            factors = {
                index: remove_decay(changes[index], before[index], offer.num_steps, staging)
                for index in self.decaying
                if index in group.layout
            }
            if self.scales:
                lengths.append(self._lengths_in(group, change))
            self._add_errors(change, group.elements.start)
        return factors

    def _weigh(self, change: torch.Tensor, s: torch.Tensor, y: torch.Tensor, *, weight: float) -> None:
        """Writes the message. s becomes the weights that it stands for, so that line 5 keeps its rounding error."""
        if self._sends_changes and self.format is None:
            torch.sub(s, y, out=change).mul_(weight)
            if self._keeps_snapshot:
                torch.mul(change, 1.0 / weight, out=s).add_(y)
            return
        if weight != 1.0:
            s.lerp_(y, 1.0 - weight)
        torch.sub(s, y, out=change) if self._sends_changes else change.copy_(s)
        if weight != 1.0 and self._keeps_snapshot:
            s.lerp_(y, 1.0 - 1.0 / weight)

    def _add_errors(self, change: torch.Tensor, first: int) -> None:
        """Adds the last round's errors to the mixed blocks of `change`, except where that is zero."""
        for (piece,) in self._staging.pieces(change, writes=1) if len(self._places) else ():
            own = slice(*self._places_on_host.numpy().searchsorted([first, first + len(piece)]))
            places = self._places[own] - first
            with self._staging.fetched(self.mixed_errors[own]) as (errors,):
                piece.index_add_(0, places, errors * (piece.index_select(0, places) != 0))
            first += len(piece)

    def keep_errors(self, errors: torch.Tensor) -> None:
        """Takes those of the mixed blocks from what a compressed average has left in its buffer."""
        torch.index_select(errors, 0, self.mixed_places, out=self.mixed_errors)

    # -- lines 3 and 4 ---------------------------------------------------------------------------------------------

    def step(
        self,
        weights: torch.Tensor,
        momentum: torch.Tensor,
        snapshot: torch.Tensor | None,
        mean: torch.Tensor,
        exact: torch.Tensor,
        gain: Gain,
        late_reads: LateReads,
    ) -> list[torch.Tensor]:
        """Updates y and u, overwrites `mean`, and replaces `snapshot` by its distance to the new y.

        Returns:
            Vectors that together have the norm of z - s_i, if the workers are fixed. Without a `snapshot`, x_i takes
            its place.
        """
        decay = exact[: len(self.decaying)]
        statistics = exact[len(self.decaying) :]
        staging = self._staging
        factors = dict(zip(self.decaying, decay, strict=True))
        distances = []
        floor = None
        whitens = self._whitens and not gain.is_plain
        if gain.floor is not None:
            floor = mean.new_tensor(gain.floor)
        elif gain.factor and self.floor.limit and not gain.is_plain:
            floor = self.floor.after(mean, gain.factor, gain.num_steps)
        self.last_floor = floor

        def step_group(group: _Group) -> None:
            vectors = [
                tensor if tensor is None else tensor[group.elements]
                for tensor in (weights, momentum, snapshot, mean)
            ]
            with staging.fetched(*(() if group.is_large else vectors), writes=3) as copies:
                y, u, s, d = copies or vectors
                assert y is not None and u is not None and d is not None  # noqa: PT018
                if gain.factor:
                    if self.scales and not gain.is_plain:
                        self._scale(group, d, y, statistics)
                    if not whitens:
                        self._add_decay(group, d, y, factors, sign=1)
                    distances.extend(self._to_gradient(d, y, s, group.elements.start, floor, late_reads))
                    if whitens:
                        whiten_all(
                            [(matrix.view_of(d), matrix.view_of(u)) for matrix in group.step.matrices],
                            staging,
                        )
                        # Whitening would have spread the decay over all directions.
                        self._add_decay(group, d, y, factors, sign=-1)
                    self._descend(group, y, u, d, gain)
                for move, new in () if s is None else staging.pieces(s, y, writes=1):
                    torch.sub(new, move, out=move)

        for current_group in self._groups:
            step_group(current_group)
        return distances

    def _scale(self, group: _Group, change: torch.Tensor, y: torch.Tensor, statistics: torch.Tensor) -> None:
        first = list(self.layout).index(next(iter(group.layout)))
        own = statistics.view(NUM_STATISTICS, -1)[:, first : first + len(group.layout)]
        has_two_bits = self.format is not None and self.format.name.startswith("2bit")
        factors, decays = scaling_of(self._lengths_in(group, change), own, has_two_bits=has_two_bits)
        for pieces in self._staging.pieces(change, y, writes=1):
            changes, weights = map(group.step.by_parameter, pieces)
            for part, its_weights, factor, decay in zip(changes, weights, factors, decays, strict=True):
                part.mul_(factor).addcmul_(its_weights, decay)

    def _add_decay(
        self,
        group: _Group,
        change: torch.Tensor,
        y: torch.Tensor,
        factors: dict[int, torch.Tensor],
        sign: int,
    ) -> None:
        changes = group.views(change)
        weights = group.views(y)
        for index in factors.keys() & group.layout.keys():
            for pair in self._staging.pieces(changes[index], weights[index], writes=1):
                add_decay(pair[0], pair[1], factors[index], sign)

    def _to_gradient(
        self,
        mean: torch.Tensor,
        weights: torch.Tensor,
        snapshot: torch.Tensor | None,
        first: int,
        floor: torch.Tensor | None,
        late: LateReads,
    ) -> list[torch.Tensor]:
        """Turns the mean of the messages into y - z, and takes the floor's step, before whitening overwrites that."""
        distances = []
        first = self.elements.start + first
        for z, y, s in self._staging.pieces(mean, weights, snapshot, writes=1 + (floor is not None)):
            if self.format is not None and self.format.name == "float16":
                late.add(z.sum().isfinite(), refuse_overflow)
            if self._is_fixed:
                if self._sends_changes:
                    z.add_(y)
                if s is None:
                    distances.append(self._flat.partial_distances(z, first))
                else:
                    distances.append(torch.stack([torch.dist(a, b) for a, b in in_cpu_pieces(z, s)]))
                torch.sub(y, z, out=z)
            else:  # A new host has only a part of y, and whitening would spread the rounding errors of y - z over it.
                z.neg_()
            if floor is not None:
                y.sub_(z, alpha=floor.item()) if floor.is_cpu else y.addcmul_(z, floor, value=-1)
            first += len(z)
        return distances

    def _descend(self, group: _Group, y: torch.Tensor, u: torch.Tensor, d: torch.Tensor, gain: Gain) -> None:
        if gain.is_plain or self.scales:
            for weights, gradient in self._staging.pieces(y, d, writes=1):
                weights.sub_(gradient.mul_(gain.factor))
            return
        has_changed = None
        if group.is_large:
            by_piece = [piece.any() for (piece,) in self._staging.pieces(d)]
            has_changed = reduce(torch.logical_or, by_piece)[None]
        for weights, momentum, gradient in self._staging.pieces(y, u, d, writes=2):
            scaled = gradient if gain.factor == 1.0 else gradient.mul_(gain.factor)
            group.step.apply(weights, momentum, scaled, have_changed=has_changed)


def _mixed_blocks(lengths: list[int], block_elements: int) -> list[int]:
    """Returns the first element of each block in which one parameter ends and another begins."""
    return sorted({end - end % block_elements for end in accumulate(lengths[:-1]) if end % block_elements})
