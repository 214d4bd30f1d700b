"""Deals out a part of every batch to each rank of a script's own loop, and counts each step by its samples.

A dealer does not know the script's loss. It treats a rank's gradient as a mean over that rank's samples, as DDP does.
Only `DividedStep` verifies that the result is one machine's.

The ranks do not communicate when they begin an iteration, because one of them may only look at a batch, or may have
skipped a step. Each of them instead derives the order of the data from counts that are the same on all ranks.
"""

from __future__ import annotations

import sys
from abc import abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator
from statistics import fmean, median_low
from typing import ClassVar

from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from pushreduce.algorithms.base.shares import fewest_rows, has_batch_statistics
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.batches.divided import differences_of_layers
from pushreduce.optimizer.batches.divided_script import DividedScript
from pushreduce.optimizer.batches.loader import warn_if_unused
from pushreduce.optimizer.batches.parts import LOSS_MUST_BE_MEAN, DealtParts, Part
from pushreduce.optimizer.batches.schedulers import SharedPlateau
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice
from pushreduce.optimizer.guards.rank_local import refuse_outside
from pushreduce.optimizer.resuming.part import StateKeeper
from pushreduce.optimizer.speed.step_clock import StepClock

_NUM_RECENT_STEPS = 3
"""The number of steps whose median time gives a rank's speed. The median ignores a step that an evaluation delayed."""


class Dealer(DividedScript):
    """The base of the dealers. Every rank has one, and the constructor is collective.

    A loader calls `split` for each batch, and passes the parts through `hand_out`. The script's `optimizer.step()` then
    calls `take_step`.

    Raises:
        UsageError: If the batch is too small to give every rank a part.
    """

    _counts_epochs_without_steps: ClassVar[bool]
    """Whether a complete iteration is an epoch even if this rank has taken no step in it."""

    def __init__(
        self, keeper: StateKeeper, clock: StepClock, automatic: AutomaticChoice | None, batch_size: int
    ) -> None:
        worker = keeper.worker
        super().__init__(worker, clock, automatic, batch_size)
        self._keeper = keeper
        # BatchNorm cannot always compute its statistics from a single row.
        self._min_rows = 2 if has_batch_statistics(worker.model) else 1
        needed = self._min_rows * self.ranks.size
        if self.ranks.size > 1 and batch_size < needed:
            raise UsageError(
                f"each of the {self.ranks.size} ranks needs a part of every batch: raise batch_size from {batch_size} "
                f"to {needed}, or use fewer ranks"
            )
        worker.average_in_step()  # `backward()` does not know how many samples a rank's gradient stands for.
        self._parts = DealtParts(worker)
        self.num_epochs = 0
        """The iterations that have counted as epochs."""
        self._num_running = 0
        """The iterations that have begun and not ended."""
        self._follows_look = False
        """Whether the latest iteration has ended without a step, and none is running."""
        self.first_batch = ""
        """A checksum of the first batch of the latest iteration, which the loader sets."""
        self._usual_samples = 0
        """The mean of the ranks' samples in the first step, or 0 before that."""
        self._num_samples = 0
        """This rank's samples in the last step."""
        self._seconds_per_row: deque[float] = deque(maxlen=_NUM_RECENT_STEPS)

    def split[T](self, batch: list[T], counts: tuple[int, ...]) -> tuple[Part, list[T]]:
        """Returns this rank's part of a batch, and the rows in it. All get a batch that is too small to divide."""
        size = len(batch)
        if size < self._min_rows * self.ranks.size:
            return Part(size, size, num_copies=self.ranks.size), batch
        rows = batch[self.own_rows(counts)]
        return Part(len(rows), size), rows

    def hand_out[T](self, parts: Iterable[tuple[Part, T]]) -> Iterator[T]:
        """Yields the data of each part. The iteration counts as an epoch, unless the script has only looked at it."""
        epoch = self.num_epochs
        steps_before = self.clock.num_steps
        part_before = self._parts.latest
        is_complete = False
        self._num_running += 1
        self._follows_look = False
        try:
            for part, data in parts:
                self._parts.hand_out(part)
                yield data
            is_complete = True
        finally:
            self._num_running -= 1
            if self.clock.num_steps > steps_before or (is_complete and self._counts_epochs_without_steps):
                if self.num_epochs == epoch:
                    self._count_epoch(is_complete=is_complete)
            elif self._num_running:
                # The look has interrupted an iteration, whose part the script still holds.
                self._parts.return_to(part_before)
            else:
                self._follows_look = True

    def _count_epoch(self, *, is_complete: bool) -> None:
        self.num_epochs += 1

    @abstractmethod
    def _samples_of_step(self, given: int | None) -> int:
        """Returns this rank's samples in the step for which the script has passed `given` as `num_samples`."""

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        if self.ranks.size > 1:
            refuse_outside(self.worker.trained_outside)
        self._num_samples = count = self._samples_of_step(num_samples)
        if not self._usual_samples:
            self._before_first_step()
        if not (is_usable and self.worker.gradients):
            self.step(0)
        elif self.worker.early_average is None or self.ranks.size == 1:
            self.step(count)
        else:  # With a common divisor, all-reduce SGD needs only one message to weigh unequal parts.
            self.step(count, loss_divisor=self._usual_samples, weight=count / self._usual_samples)

    def _before_first_step(self) -> None:
        """Makes sure that the ranks draw the same batches, and learns how many samples a step has. It is collective."""
        own = self.first_batch, self._num_samples
        by_rank = self.worker.coordinator.all_gather_object("the first step", own)
        checksums, counts = zip(*by_rank, strict=True)
        if len(set(checksums)) > 1:
            raise UsageError(
                "the ranks' loaders draw different batches: give every rank the loader of one machine, with all the "
                "data and without sharding, and seed any generator of its own alike on all ranks. A stream also needs "
                "the same num_workers on all ranks"
            )
        self._usual_samples = max(round(fmean(counts)), 1)

    def after_step(self) -> None:
        """Records this rank's speed, by which settings are chosen and batches are divided."""
        self.clock.count_local_batch(self._num_samples)
        # The samples may be tokens, or span several batches. The first step has shown how many make a batch.
        if rows := self._num_samples * self.batch_size / (self._usual_samples * self.ranks.size):
            # The time must be positive, because `shares` takes 0 for a rank that has not been timed.
            self._seconds_per_row.append(max(self.clock.last_seconds, 1e-9) / rows)
            self.shares.add_times(rows, rows * median_low(self._seconds_per_row), fixed_seconds=0.0)

    def close(self) -> None:
        super().close()
        self._parts.close()


class EqualParts(Dealer):
    """The dealer of `prepare`. Its parts are equal, so that no loss can give a fast rank too much weight."""

    _counts_epochs_without_steps = True  # A rank may have skipped all its steps.

    def __init__(
        self, keeper: StateKeeper, clock: StepClock, automatic: AutomaticChoice | None, batch_size: int
    ) -> None:
        super().__init__(keeper, clock, automatic, batch_size)
        if batch_size >= 4 * self.ranks.size:
            self._min_rows = 2  # Code for one machine may squeeze or skip a batch of one sample.
        self.set_least_rows(sys.maxsize)
        self._num_left_epochs = 0
        self._num_rows = 0
        """The rows that this rank has trained on."""
        self.notices.describe(differences=("each rank's loss covers only its part of a batch",))

    def _announce(self) -> None:
        self.notices.say(LOSS_MUST_BE_MEAN)

    @property
    def epoch(self) -> int:
        """The number of the present epoch in the whole run. A run that resumes in an epoch gets its number again."""
        return (self._keeper.completed_epochs or 0) + self._num_left_epochs

    def counts(self, num_rows: int) -> tuple[int, ...]:
        """Returns each rank's rows of a batch."""
        each, rest = divmod(num_rows, self.ranks.size)
        return tuple(each + (rank < rest) for rank in range(self.ranks.size))

    def share_metric(self, scheduler: object) -> object:
        """Wraps a `ReduceLROnPlateau` so that it decides alike on all ranks. Returns any other scheduler as it is."""
        if isinstance(scheduler, ReduceLROnPlateau):
            return SharedPlateau(scheduler, self.worker.coordinator, lambda: self._num_rows)
        return scheduler

    def _count_epoch(self, *, is_complete: bool) -> None:
        super()._count_epoch(is_complete=is_complete)
        if is_complete:
            self._keeper.completed_epochs = (self._keeper.completed_epochs or 0) + 1
        else:
            self._num_left_epochs += 1

    def _samples_of_step(self, given: int | None) -> int:
        if not self.first_batch and self.ranks.size > 1:
            warn_if_unused(self.clock.num_steps)
        if (
            self._follows_look
        ):  # The script trains on `next(iter(loader))`, so the next iteration needs a new order.
            self._follows_look = False
            self._count_epoch(is_complete=False)
        num_rows = self._parts.take_rows()
        self._num_rows += num_rows
        return num_rows if given is None else whole_number(given)


class PartsBySpeed(Dealer):
    """The dealer of a `DividedBatchSampler`, whose script says in each step how many samples its loss is a mean over.

    The parts stay equal if the ranks' gradients mix, as under SyncBatchNorm, because a weight would then come too late.
    They also stay equal for a summed loss, whose factor must be known before the step.
    """

    _counts_epochs_without_steps = False  # All ranks take every step, but one may iterate by itself.

    def __init__(
        self, keeper: StateKeeper, clock: StepClock, automatic: AutomaticChoice | None, batch_size: int
    ) -> None:
        super().__init__(keeper, clock, automatic, batch_size)
        model = self.worker.model
        self.set_least_rows(fewest_rows(model, batch_size // self.ranks.size))
        self._first_number = 0
        """The number of the first batch of the latest iteration."""
        self._vector_calls_at_start = 0
        self._batches_per_step = 1
        weights = "each rank's gradient counts by its num_samples, so its loss must be a mean over them"
        self.notices.note_difference("; ".join([*differences_of_layers(model), weights]))

    def begin_iteration(self, length: int) -> int:
        """Returns the number of the first batch of an iteration over so many batches."""
        if not self._parts.num_passes:
            self._vector_calls_at_start = self.worker.coordinator.num_vector_calls
        if (first_number := self.num_epochs * length) != self._first_number or not self.clock.num_steps:
            self.clock.begin_step()  # The time between two epochs must not count as a slow step.
        if self._num_running == 1:
            # No other iteration is running, so batches that the script has only looked at may be divided anew.
            self.shares.num_drawn = first_number
        self._first_number = first_number
        return first_number

    def _samples_of_step(self, given: int | None) -> int:
        self._batches_per_step = self._parts.num_passes or 1
        self._parts.take_rows()
        return whole_number(given)

    def _before_first_step(self) -> None:
        super()._before_first_step()
        coordinator = self.worker.coordinator
        # A collective call on vectors since the iteration began is taken for a part of the model or its loss.
        communicates = coordinator.num_vector_calls != self._vector_calls_at_start or any(
            isinstance(module, nn.SyncBatchNorm) for module in self.worker.model.modules()
        )
        by_rank = coordinator.all_gather_object("the first step", (communicates, self._parts.has_summed_loss))
        some_communicate, some_sum = map(any, zip(*by_rank, strict=True))
        if some_communicate or some_sum:
            self.set_least_rows(sys.maxsize)
        if some_communicate and self.shares.follow_speeds:
            self.notices.announce_equal_sizes()

    def after_step(self) -> None:
        super().after_step()
        self.shares.end_step(self._first_batch_after)  # This may start an exchange of the ranks' speeds.

    def _first_batch_after(self, number: int, num_steps: int) -> int:
        """Rounds a batch's number up to the start of a step, and returns the number `num_steps` steps after that.

        If steps begin at the batches 0, 4, 8 and so on, batch 5 and one step give 12. A division may change only at
        the start of a step, because one weight applies to all batches of that step.
        """
        start_of_step = number + (self._first_number - number) % self._batches_per_step
        return start_of_step + num_steps * self._batches_per_step


def whole_number(num_samples: int | None) -> int:
    """Returns the `num_samples` of `step` as an int. Raises UsageError if it is missing or has a fraction."""
    if num_samples is None:
        raise UsageError(
            "the ranks' parts of a batch differ in size, and a sampler cannot see which one the script holds: call "
            "optimizer.step(num_samples=len(inputs))"
        )
    if num_samples != int(num_samples):
        raise UsageError(
            f"num_samples is {float(num_samples):g}, but must be a whole number: pass the number of samples, also if "
            "the loss has class weights"
        )
    return int(num_samples)
