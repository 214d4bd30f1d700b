"""Streaming Local SGD: the workers average one fragment of the weights after another, and never stop training for it.

All workers know the weights y and the momentum u of an outer optimizer. Worker i trains its own weights x_i. On the
elements of one fragment, a round is:

    s_i <- x_i                                          (1)  `offer`
    z <- y + mean_i Q(w_i (s_i - y))                    (2)  `send`, while the local steps go on
    d <- g whiten(y - z),  y <- y - g f (y - z)         (3)  `apply`
    u <- beta u + d,  y <- y - alpha (d + beta u)       (4)
    x_i <- x_i + y - s_i                                (5)  `follow`

This is Streaming DiLoCo (Douillard et al. 2025) with a whitened outer gradient and a floor f
(`whitening.py`). Q is the compression. Line 5 keeps the steps that the worker has taken since line 1. A worker
without an offer takes part with s_i = y.

That outer step often moves farther than one machine would. The default one (`scaling.py`) does not. It has no
momentum, and replaces lines 3 and 4 by

    y <- y - g G (y - z)

The weight w_i is in proportion to the samples in the change. With n_i its steps, the gain is

    g = max_i n_i / mean_i(w_i n_i)

So d is a mean step, times the steps of the fastest worker. With a plain mean, slow workers would shorten the fastest
one's update. Their steps count less, because they are computed at older weights, and extrapolating them overshoots.
With equal steps and batches, w_i and g are 1.

When the lines run depends on the membership: see `fixed_rounds.py`, and `algorithms/worker/membership` for hosts that
come and go.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple, Protocol

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.local_update import trained_by
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.streaming.fragment import Fragment, Gain, Offer
from pushreduce.algorithms.streaming.scaling import StepRules
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.communication.interface.host_copy import HostCopy, LateReads
from pushreduce.communication.interface.staging import Mark, Staging
from pushreduce.communication.interface.wire_format import WireFormat
from pushreduce.compression.formats import format_named

_POLL_SECONDS = 1e-3


class Peers(Protocol):
    """The workers of one round. A `Communicator` has these methods."""

    @property
    def size(self) -> int: ...

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor) -> Handle: ...

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle: ...


@dataclass(eq=False)
class OuterState:
    """y and u."""

    weights: torch.Tensor
    momentum: torch.Tensor


class Round(NamedTuple):
    """One worker's part of a round that has been sent."""

    fragment: Fragment
    offer: Offer | None
    mean: torch.Tensor
    exact: torch.Tensor
    """The mean of the few numbers that are sent apart (`Fragment.write_change`)."""
    handle: Handle


class StreamingLocalSGD:
    """One worker's weights x, y and u. Besides those, it needs memory for three fragments per round in flight.

    Args:
        owner: the algorithm that takes the local steps and decides when to call the methods.
        num_workers: their number, or None if it may change. A worker then needs no y in order to take part in a round.
        offloads: whether everything but x is stored in host memory. It always is if x is a copy of a GPU's shards.
        late_reads: reports the drift, and a change that does not fit float16. The default is a new one.
        staging: that of another rule for the same weights, so that a GPU does the work of both in order.
    """

    def __init__(
        self,
        owner: Algorithm,
        settings: LocalSGDSettings,
        *,
        num_workers: int | None,
        offloads: bool,
        late_reads: LateReads | None = None,
        staging: Staging | None = None,
    ) -> None:
        self._flat = flat = owner.parameters
        self._optimizer = owner.optimizer
        self._gauges = owner.stats.gauges
        self._step_rules = StepRules(owner.model, owner.optimizer)
        self.late_reads = late_reads or LateReads()
        self._is_x_stored = flat.device != flat.computes_on
        self._is_fixed = num_workers is not None
        offloaded_elements = flat.num_elements if offloads or self._is_x_stored else None
        self.staging = staging = staging or Staging(flat.computes_on, offloaded_elements)
        compression = settings.chosen_compression
        self.format = None if compression.is_none or num_workers == 1 else format_named(compression.name)
        self.fragments = [
            Fragment(owner, settings, slice(*bounds), staging, self.format, num_workers)
            for bounds in pairwise(flat.row_ends(settings.num_fragments))
        ]
        self.outer = self.new_outer_state()
        self.unsent_steps = dict.fromkeys(self.fragments, 0)
        """n_i for each fragment."""
        self._offers: dict[Fragment, Offer] = {}  # Those that no round has applied yet.
        self._moves: dict[Fragment, torch.Tensor | None] = {}
        """y - s_i for `follow`. None stands for s_i = x_i."""
        self._is_blocking = not settings.delay_steps
        self._length = max(fragment.length for fragment in self.fragments)
        num_rounds = 1 if num_workers is None else min(settings.max_in_flight, len(self.fragments))
        self._num_spare = num_rounds * (1 + (not self._is_blocking) + (self.format is not None))
        self._spare = deque(
            (staging.empty(self._length, flat.payload_dtype), staging.mark()) for _ in range(self._num_spare)
        )
        """Unused memory for fragments, with the end of a GPU's last work on it."""
        self._updated_at: dict[Fragment, Mark] = {}

    def change_format(self, settings: LocalSGDSettings) -> None:
        """Continues with another number of bits and its outer step. All rounds that were sent must be over."""
        self.staging.wait()
        self.format = format_named(settings.chosen_compression.name)
        for fragment in self.fragments:
            fragment.change_format(settings, self.format)

    def count_step(self) -> None:
        for fragment in self.fragments:
            self.unsent_steps[fragment] += 1

    @contextmanager
    def after_update(self) -> Iterator[None]:
        """Surrounds the calls after a step's update, in which `offer` can copy beside `follow` on a GPU."""
        self._updated_at = dict.fromkeys(self.fragments, self.staging.mark())
        try:
            yield
        finally:
            self._updated_at = {}

    def offer(self, fragment: Fragment) -> Offer:
        """Runs line 1. The fragment must have no earlier offer, and nothing to `follow`."""
        (snapshot, used_at) = self._take_oldest(fragment)
        staging = self.staging
        sums = []
        pairs = self._beside_x(fragment, snapshot)
        trained = trained_by(self._optimizer)
        after = self._updated_at.get(fragment), used_at
        with staging.aside() if self._is_x_stored else staging.between_steps(after):
            for x, s in pairs:
                if staging.holds(x) and x.dtype == s.dtype:  # It needs no memory on the way.
                    s.copy_(x, non_blocking=x.is_cuda)
                    sums += [] if self._is_fixed else [x.sum()]
                    continue
                for target, source in staging.pieces(s, x, writes=1, creates=1):
                    target.copy_(source)
                    sums += [] if self._is_fixed else [target.sum()]
            total = HostCopy(torch.stack(sums).sum()) if sums else None
            if self._is_x_stored:
                self._flat.last_read = staging.mark()
        untrained = [index for index in fragment.layout if self._flat.parameters[index] not in trained]
        parameters = [self._flat.parameters[index] for index in fragment.layout]
        # A host that joins may change to the job's outer step before it sends the offer.
        rules = self._step_rules.of(parameters) if fragment.scales or not self._is_fixed else ()
        self._offers[fragment] = Offer(snapshot, self.unsent_steps[fragment], untrained, total, rules)
        self.unsent_steps[fragment] = 0
        return self._offers[fragment]

    def send(self, peers: Peers, name: str, fragment: Fragment, offer: Offer | None, weight: float) -> Round:
        """Starts line 2, with w_i as `weight`. The offer stays valid, in case the round is never applied."""
        # Without steps in between, line 5 does not need s_i, so the mean can take its place.
        mean = offer.snapshot if offer and self._is_blocking else self._take(fragment)
        values = mean if self.format is None else self._take(fragment)
        with self.staging.aside():
            weights = self.outer.weights[fragment.elements]
            exact = fragment.write_change(values, offer, weights, weight, peers.size)
            handles = [peers.average_async(exact, f"{name}.exact", out=exact)] if len(exact) else []
            if fragment.format is not None:
                handles.append(peers.average_compressed_async(values, name, fragment.format, out=mean))
            else:
                self.staging.wait()  # Only a compressed average can follow a GPU's work on host memory.
                handles.append(peers.average_async(values, name, out=mean))

        def complete() -> torch.Tensor:
            if values is not mean:
                fragment.keep_errors(values)
                self._release(values)
            return mean

        return Round(fragment, offer, mean, exact, CombinedHandle(handles, complete))

    def apply(self, sent: Round, gain: Gain, outer: OuterState | None = None) -> None:
        """Runs lines 3 and 4 once the round's handle has been waited for. It does not touch the model.

        Args:
            outer: another y and u than those that x follows, such as the copy that a new host is fetching.
        """
        fragment = sent.fragment
        staging = self.staging
        follows = outer in (None, self.outer)
        state = outer or self.outer
        own = fragment.elements
        with staging.aside():
            move = None  # It holds s_i, and then y - s_i.
            if follows and sent.offer is None:
                move = self._take(fragment)
                for target, source in staging.pieces(move, state.weights[own], writes=1, creates=1):
                    target.copy_(source)
            elif follows and not self._is_blocking:
                move = self._offers[fragment].snapshot
            outer_part = state.weights[own], state.momentum[own]
            distances = fragment.step(*outer_part, move, sent.mean, sent.exact, gain, self.late_reads)
            if distances and sent.offer is not None:
                self.late_reads.add(torch.cat(distances), self._report_drift)
            self._release(sent.mean)
            if follows:
                self._note_move(fragment, move, is_offered=sent.offer is not None)

    def pass_over(self, fragment: Fragment, sent: Round | None, *, takes_offer: bool) -> None:
        """Ends a round without changing x. With `takes_offer`, the fragment's offer becomes its y."""
        with self.staging.aside():
            self._release(sent.mean if sent else None)
            if takes_offer:
                snapshot = self._offers.pop(fragment).snapshot
                weights = self.outer.weights[fragment.elements]
                for y, s in self.staging.pieces(weights, snapshot, writes=1, creates=1):
                    y.copy_(s)
                self._release(snapshot)

    def _note_move(self, fragment: Fragment, move: torch.Tensor | None, *, is_offered: bool) -> None:
        if is_offered:
            del self._offers[fragment]
        # An offer that came too late for this round must keep its distance from y.
        missed = self._offers.get(fragment)
        for total in (missed and missed.snapshot, earlier := self._moves.get(fragment)):
            for target, source in () if total is None else self.staging.pieces(total, move, writes=1):
                target.add_(source)
        if earlier is None:
            self._moves[fragment] = move
        else:
            self._release(move)

    @torch.no_grad()
    def follow(self) -> list[Fragment]:
        """Runs line 5 for the rounds that have been applied, and returns their fragments. Call it between two steps."""
        due = [
            fragment
            for fragment in self.fragments
            if fragment in self._moves and fragment not in self._offers
        ]
        for fragment in due:
            move = self._moves.pop(fragment)
            staging = self.staging
            self._updated_at.pop(fragment, None)
            source = self.outer.weights[fragment.elements] if move is None else move
            pairs = self._beside_x(fragment, source, writes=True)
            with staging.between_steps():
                for pair in pairs:
                    # While one half of a stored x is on its way back to the host, the other can be fetched.
                    halves = zip(
                        *(tensor.tensor_split(1 + self._is_x_stored) for tensor in pair), strict=True
                    )
                    for is_second, half in enumerate(halves):
                        with staging.aside() if is_second else nullcontext():
                            self._move_x(*half, adds=move is not None)
            if self._is_x_stored:  # The host's other ranks read it next.
                staging.wait()
            self._release(move)
        return due

    def _move_x(self, part: torch.Tensor, source: torch.Tensor, *, adds: bool) -> None:
        for pieces in self.staging.pieces(part, source, writes=1, creates=not adds):
            for x, piece in in_cpu_pieces(*pieces):
                x.add_(piece) if adds else x.copy_(piece)

    def _beside_x(
        self, fragment: Fragment, vector: torch.Tensor, *, writes: bool = False
    ) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Returns each contiguous part of x in a fragment, with the matching part of a vector."""
        parts = self._flat.slices(fragment.elements, writes=writes)
        return list(zip(parts, vector.split(list(map(len, parts))), strict=True))

    def catch_up(self, wait_for_round: Callable[[float], bool]) -> None:
        """Waits until a GPU has finished the current step, unless a round ends first.

        The CPU is up to a step ahead of the GPU, so a round that ends in time would otherwise seem late.

        Args:
            wait_for_round: waits for at most the given seconds, and returns whether the round has ended.
        """
        if self.staging.device.type == "cuda":
            step_end = torch.cuda.current_stream(self.staging.device).record_event()
            while not (step_end.query() or wait_for_round(_POLL_SECONDS)):
                pass

    def _report_drift(self, distances: list[float]) -> None:
        self._gauges["drift"] = math.hypot(*distances)

    # -- memory and state ------------------------------------------------------------------------------------------

    def _take(self, fragment: Fragment) -> torch.Tensor:
        """Returns memory for a fragment. Only rounds that x cannot follow at once need more than there is at first."""
        return self._take_oldest(fragment)[0]

    def _take_oldest(self, fragment: Fragment) -> tuple[torch.Tensor, Mark]:
        try:
            memory, used_at = self._spare.popleft()  # A background thread may take the last one at any time.
        except IndexError:
            memory = self.staging.empty(self._length, self._flat.payload_dtype)
            used_at = None
        return memory[: fragment.length], used_at

    def _release(self, memory: torch.Tensor | None) -> None:
        """Keeps `memory` for reuse, unless there are enough spare buffers.

        Call it on the stream that has used the memory last.
        """
        if memory is not None and len(self._spare) < self._num_spare:
            self._spare.append((memory.as_strided((self._length,), (1,)), self.staging.mark()))

    def new_outer_state(self) -> OuterState:
        """Allocates y and u, and sets them to zero. The momentum of float32 weights has 16 bits."""
        length = self._flat.num_elements
        wide = self._flat.payload_dtype
        dtypes = wide, torch.bfloat16 if wide == torch.float32 else wide
        return OuterState(*(self.staging.empty(length, dtype).zero_() for dtype in dtypes))

    def settled(self) -> OuterState:
        """Returns y and u, once the CPU may read and write them."""
        self.staging.wait()
        return self.outer

    def common_state(self, outer: str) -> dict[str, torch.Tensor]:
        """Returns the result of `Algorithm.common_state` for the outer step with that name."""
        return {} if outer == "scaled" else {f"{outer}_momentum": self.settled().momentum}

    def forget_rounds(self) -> None:
        """Drops the offers, the unsent steps, and all that x has yet to follow."""
        self._offers = {}
        self._moves = {}
        self.unsent_steps = dict.fromkeys(self.fragments, 0)

    def adopt(self) -> None:
        """Sets x to y."""
        self.forget_rounds()
        self._updated_at = {}
        self._flat.copy_from(self.settled().weights)

    def residuals(self) -> dict[str, Any]:
        """Returns the entries of a state for the floor, and for what compression has left out as in `LocalSGD`."""
        state: dict[str, Any] = {}
        if self.fragments[0].floor.limit:
            state["directions"] = [
                fragment.floor.saved(fragment.length, self._flat.payload_dtype) for fragment in self.fragments
            ]
        if self.format is None:
            return state
        blocks = [[fragment.mixed_places, fragment.mixed_errors] for fragment in self.fragments]
        return state | {"rests": {}, "bases": [[] for _ in blocks], "mixed_blocks": blocks}

    def load_residuals(self, state: dict[str, Any]) -> None:
        """Restores those of `residuals` that belong to the same fragments, and resets the others."""
        self.staging.wait()
        directions = state.get("directions", ())
        for index, fragment in enumerate(self.fragments):
            fragment.floor.load(directions[index] if len(directions) == len(self.fragments) else None)
        saved = state.get("mixed_blocks", ())
        for index, fragment in enumerate(self.fragments):
            if index < len(saved) and torch.equal(saved[index][0].cpu(), fragment.mixed_places.cpu()):
                fragment.mixed_errors.copy_(saved[index][1])
            else:
                fragment.mixed_errors.zero_()


def gain_of(samples: Sequence[float], num_steps: Sequence[int], unit: float) -> Gain:
    """Returns the gain for workers whose w_i is their `samples` over `unit`."""
    total = sum(its_samples * its_steps for its_samples, its_steps in zip(samples, num_steps, strict=True))
    return Gain(len(samples) * max(num_steps) / (total / unit) if total else 0.0, max(num_steps))
