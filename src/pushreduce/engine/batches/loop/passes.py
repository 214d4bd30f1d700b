"""The backward passes that a script's loop makes between two steps, with their samples and weights."""

from __future__ import annotations

import math
import warnings
from collections import deque
from collections.abc import Callable, Sequence

import torch

from pushreduce.engine.batches.loop.loop_events import Event, LoopEvents, Place
from pushreduce.engine.batches.loss_terms import Term, read_loss
from pushreduce.engine.batches.weighing import (
    Divisors,
    ExactWeights,
    Part,
    RunPass,
    UnclearLoss,
    add_gradients,
    gradients_of_pass,
    local_weights,
    weighing_terms,
)
from pushreduce.engine.worker import Worker

_MAX_AHEAD = 1024
"""No script reads more batches ahead."""
_MAX_COPIED_BYTES = 1 << 28
"""A second set of gradients may take this much memory. A larger model's pass is long beside a link's latency."""


class Passes:
    """The passes of a rank that weighs them by itself, for a local step. See `UnclearLoss` for `is_strict`."""

    def __init__(self, worker: Worker, *, is_strict: bool) -> None:
        self._worker = worker
        self.unclear = UnclearLoss(is_strict=is_strict)
        self._uncounted: deque[Part] = deque(maxlen=_MAX_AHEAD)
        self.part = Part(1, 1)
        """The part that the script has got last."""
        self._is_divided = False
        self.loss_scale = 1.0
        self.clear()

    def clear(self) -> None:
        """Begins a new step."""
        self.count = 0
        self.num_rows = 0

    def hand_out(self, part: Part) -> None:
        self.part = part
        self._uncounted.append(part)
        self._is_divided |= part.num_rows < part.rows_of_batch
        if self._is_divided:
            self.unclear.add_part(part)

    def return_to(self, part: Part) -> None:
        """Forgets the parts that the script has only looked at since it got this one."""
        self.part = part
        while self._uncounted and self._uncounted[-1] is not part:
            self._uncounted.pop()

    def count_part(self) -> None:
        """Counts each part once, also if the script reads ahead or makes several passes over one."""
        if self._uncounted:
            part = self._uncounted.pop()
            rank = self._worker.algorithm.communicator.rank
            self.num_rows += len(range(part.num_rows)[rank % part.num_copies :: part.num_copies])

    def run_locally(self, loss: torch.Tensor | None, run: RunPass) -> None:
        terms = self._read(loss)
        self._run_with(local_weights(terms, self.part), terms, loss, run)

    def _read(self, loss: torch.Tensor | None) -> list[Term]:
        terms, self.loss_scale = read_loss(loss)
        if self._is_divided:
            self.unclear.add_pass(terms)
        return terms

    def _run_with(
        self, weights: Sequence[float], terms: Sequence[Term], loss: torch.Tensor | None, run: RunPass
    ) -> None:
        if loss is None:
            add_gradients(gradients_of_pass(self._worker.parameters, run), weights[0])
            return
        with weighing_terms(loss, terms, weights):
            run()


class DividedPasses(Passes):
    """The passes of ranks that tell each other their divisors, so that the step has one machine's gradient.

    `.grad` holds this rank's term of that gradient divided by `weight`. It thus has the usual magnitude, and a step
    with a single pass needs no further arithmetic.
    """

    def __init__(self, worker: Worker, events: LoopEvents, *, is_strict: bool) -> None:
        super().__init__(worker, is_strict=is_strict)
        self._events = events
        self._exact = ExactWeights()
        self._of_others: dict[int, Divisors] = {}
        self._own_values: list[float] = []
        self.may_read_ahead = False
        """Whether the script has got several batches of a prepared loader before its first pass over them."""
        self.knows_part = True
        """Whether the script holds `part`. A sampler's loader may have drawn ahead, but its first parts are equal."""
        self.mixes_gradients = False
        """Whether a pass adds up gradients of several ranks. Only the loss can then be weighed, in a common unit."""

    def clear(self) -> None:
        super().clear()
        self.weight = 0.0
        self.has_divisors = False
        """Whether the weights have come from the loss itself."""

    def run_exactly(self, loss: torch.Tensor | None, run: RunPass, catch_up: Callable[[], None]) -> None:
        """Runs a pass. `catch_up` takes the steps that the other ranks have taken without this one."""
        terms = self._read(loss)
        own = self._exact.describe(terms, self.part.num_rows)
        place = self._events.tell(Event.BACKWARD, list(own))
        is_large = sum(each.numel() * each.itemsize for each in self._worker.gradients) > _MAX_COPIED_BYTES
        needs_weights = len(terms) > 1 or is_large or self.mixes_gradients
        if needs_weights and (weights := self._weights(place, terms, own)):
            self._run_with(weights, terms, loss, run)
            return
        # The others' divisors arrive during the pass.
        gradients = gradients_of_pass(self._worker.parameters, run)
        while not (weights := self._weights(place, terms, own)):
            catch_up()
            place = self._events.tell(Event.BACKWARD, list(own))
        add_gradients(gradients, weights[0])

    def _weights(self, place: Place, terms: Sequence[Term], own: Divisors) -> list[float]:
        """Returns the terms' weights over `weight`, or none if the other ranks still wait in an earlier step."""
        told = self._events.hear(place)
        if self._events.missed_step(place) is not None:
            return []
        if not place.num_passes or not all(map(math.isclose, own.values, self._own_values)):
            self._of_others = {}
        self._own_values = own.values
        # A rank with a smaller part may need fewer micro-batches for it, which all have the same divisors.
        self._of_others |= {rank: Divisors(*each) for rank, each in told.items()}
        others = self._of_others.values()
        part = self.part if self.knows_part else self.part._replace(num_copies=1)
        weights = self._exact.of_terms(terms, part, own, others)
        known = [each for each in weights if each is not None]
        self.has_divisors |= bool(known)
        if self.may_read_ahead and not known and any(each.num_rows != own.num_rows for each in others):
            warnings.warn(
                "the script may be reading batches ahead, and its loss does not show which one it belongs to: add "
                "loss = pushreduce.mark_loss(loss, len(inputs))",
                stacklevel=1,
            )
        if self.knows_part:
            usual = own.num_rows / (own.num_rows + sum(each.num_rows for each in others if any(each.values)))
        else:
            usual = next((each for each in known if each < 1), 1 / (1 + len(others)))
        complete = [usual if each is None else each for each in weights]
        if self.mixes_gradients:
            self.weight = 1 / self._worker.algorithm.communicator.size
        self.weight = self.weight or max(complete) or 1.0
        return [
            1.0 if math.isclose(each, self.weight, rel_tol=1e-14) else each / self.weight for each in complete
        ]
