"""Divided batches in a script's own loop, which may skip, look at, accumulate or read ahead as it likes.

The loop has no call that says what it does, so this follows its requests for batches, its backward passes and its
steps (`loop_events.py`). A rank that asks for the next batch while the others take a step takes that step first.
"""

from __future__ import annotations

import sys
import warnings
from collections import deque
from statistics import median_low
from typing import Any, TypeVar

import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from pushreduce.algorithms.base.algorithm import WEIGHTED
from pushreduce.algorithms.base.shares import fewest_rows, has_batch_statistics
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.engine.automatic_choice import AutomaticChoice
from pushreduce.engine.batches.divided import DividedScript, differences_of_layers
from pushreduce.engine.batches.loop.gradient_edits import GradientEdits
from pushreduce.engine.batches.loop.iterations import Iteration, Iterations
from pushreduce.engine.batches.loop.loop_events import Event, LoopEvents
from pushreduce.engine.batches.loop.passes import DividedPasses
from pushreduce.engine.batches.loop.skipped_steps import Announcement, SkippedSteps
from pushreduce.engine.batches.schedulers import SharedPlateau
from pushreduce.engine.batches.weighing import Part, RunPass, send_passes_to, stop_sending_passes_to
from pushreduce.engine.guards.worker import GuardedWorker, workers_of
from pushreduce.engine.step_clock import StepClock

T = TypeVar("T")
_NUM_RECENT_STEPS = 3
"""The median of this many ignores a step that an evaluation has delayed."""
_PARTS_OF_LOOP = (
    "each rank computes and logs the loss of its own part of a batch, which changes the model only if the loss "
    "compares samples, as in-batch negatives do, or draws random numbers"
)
"""A loop cannot be run again for a trial, so only its author knows whether this is a difference."""


class DividedLoop(DividedScript):
    """One rank's side of a loop. The constructor is collective.

    Args:
        optimizer: The script's optimizer, whose `step` leads to `take_step`.
        has_loader: Whether the parts come from a prepared loader. A sampler cannot see which the script holds.
        is_strict: See `UnclearLoss`.
    """

    def __init__(
        self,
        worker: GuardedWorker,
        clock: StepClock,
        automatic: AutomaticChoice | None,
        optimizer: torch.optim.Optimizer,
        batch_size: int,
        *,
        has_loader: bool,
        is_strict: bool,
    ) -> None:
        super().__init__(worker, clock, automatic, batch_size)
        self._fewest_possible = 1 + has_batch_statistics(worker.model)
        if self.ranks.size > 1 and batch_size < (needed := self._fewest_possible * self.ranks.size):
            raise UsageError(
                f"each of the {self.ranks.size} ranks needs a part of every batch: raise batch_size from {batch_size} "
                f"to {needed}, or use fewer ranks"
            )
        if has_loader and batch_size >= 4 * self.ranks.size > 4:
            self._fewest_possible = 2  # Code for one machine may squeeze or skip a batch of one sample.
        self._earlier_workers = [each for each in workers_of(worker.coordinator) if each.has_stepped]
        self._is_served = False
        """Whether other ranks take part in this step from inside a collective call."""
        worker.average_in_step()
        self.has_loader = has_loader
        self._events = events = LoopEvents(worker)
        self._passes = passes = DividedPasses(worker, events, is_strict=is_strict)
        self.skipped = SkippedSteps(worker, optimizer, events, passes)
        self.iterations = Iterations(
            worker, events, passes, self.skipped, self.run_pass, has_loader=has_loader
        )
        self._edits = GradientEdits(worker)
        self._is_stepping = False
        self._seconds_per_row: deque[float] = deque(maxlen=_NUM_RECENT_STEPS)
        self.num_rows = 0
        """The rows that this rank has trained on."""
        self._rows_of_step = 0.0
        self._samples_per_row = 0.0
        self._vector_calls = worker.coordinator.num_vector_calls
        # Under SyncBatchNorm, a rank's gradients also come from the others' losses.
        self._is_coupled = any(isinstance(each, nn.SyncBatchNorm) for each in worker.model.modules())
        self._has_equal_parts = False
        self._choose_least_rows()
        worker.coordinator.callers.append(self)
        send_passes_to(self.run_pass)
        if automatic is not None or worker.algorithm.follows_shares:
            self.note_difference("; ".join([*differences_of_layers(worker.model), _PARTS_OF_LOOP]))

    @property
    def _other_workers(self) -> set[GuardedWorker]:
        return set(workers_of(self.worker.coordinator)) - {self.worker, *self._earlier_workers}

    @property
    def _has_other_mean(self) -> bool:
        """Whether another optimizer, or FSDP, averages its gradients with equal weights."""
        return self.worker.sharded is not None or (self.has_loader and bool(self._other_workers))

    @property
    def _can_vary(self) -> bool:
        has_spare_rows = self.batch_size // self.ranks.size > self._fewest_possible
        return has_spare_rows and self.shares.follow_speeds and not self._has_equal_parts

    def _choose_least_rows(self) -> None:
        self._has_equal_parts = self._is_coupled or self._has_other_mean
        fewest = fewest_rows(self.worker.model, self.batch_size // self.ranks.size)
        self.give_each(sys.maxsize if self._has_equal_parts else max(fewest, self._fewest_possible))

    def share_metric(self, scheduler: object) -> object:
        """Returns a scheduler that decides alike on all ranks."""
        if isinstance(scheduler, ReduceLROnPlateau):
            return SharedPlateau(scheduler, self.worker.coordinator, lambda: self.num_rows)
        return scheduler

    # -- batches ----------------------------------------------------------------------------------------------------

    def begin_iteration(self, order: Any) -> Iteration:
        """See `Iterations.begin`."""
        iteration = self.iterations.begin(order, self.shares.num_drawn)
        if iteration is self.iterations.current:
            self._vector_calls = self.worker.coordinator.num_vector_calls
            self.clock.begin_step()
        return iteration

    def cut(
        self, iteration: Iteration, index: int, batch: list[T], checksum: str = ""
    ) -> tuple[Part, list[T]]:
        """Returns this rank's part of the batch with that index. A loader may call it far ahead of the script."""
        size = len(batch)
        if size < self._fewest_possible * self.ranks.size:
            return Part(size, size, self.ranks.size, checksum), batch
        if (epoch := iteration.epoch) is None:
            counts = list(self.shares.by_latest_speeds(size))
        else:
            number = epoch.first_number + index
            counts = list(self.divide(size, number))
            if number == self.shares.first_timed_batch and not self._has_equal_parts:
                self._vary(counts)
        rows = batch[self.own_rows(counts)]
        return Part(len(rows), size, 1, checksum), rows

    def _vary(self, counts: list[int]) -> None:
        """Makes equal parts unequal once, which reveals a loss that is a sum (`UnclearLoss`)."""
        if max(counts) - min(counts) <= 1:
            for rank in range(1, len(counts), 2):
                if counts[rank] > self._fewest_possible:
                    counts[rank] -= 1
                    counts[rank - 1] += 1

    # -- passes and steps -------------------------------------------------------------------------------------------

    def run_pass(self, loss: torch.Tensor | None, run: RunPass) -> None:
        """Runs one of the script's backward passes."""
        if self.iterations.current.epoch is None or self.iterations.is_alone or not self.iterations.may_train:
            run()
            return
        self.iterations.note_training()
        passes = self._passes
        if not (self._events.num_steps or passes.count):
            self._is_coupled |= self.worker.coordinator.num_vector_calls != self._vector_calls
            passes.mixes_gradients = self._is_coupled or self._has_other_mean
        if self.ranks.size == 1:
            run()
        elif self.is_exact:
            passes.run_exactly(loss, run, self.skipped.catch_up)
            if passes.mixes_gradients and passes.has_divisors:
                for each in self._other_workers:
                    each.equal_samples = self.batch_size // self.ranks.size
        else:
            passes.run_locally(loss, run)
        passes.count += 1
        passes.count_part()
        self._events.num_passes += 1
        if self.ranks.size > 1:
            self._edits.after_pass(self._events.num_steps)

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        self._is_stepping = True
        self.iterations.note_training()
        if self.skipped.missed is None:
            count, weight, told = self._announce_step(num_samples, is_usable=is_usable)
        else:
            weight = self._passes.weight
            counts = weight > 0 if self.is_exact else self._passes.count > 0
            count = max(self._passes.num_rows, 1) if counts else 0
            told = [self.skipped.missed]
        if not (count and self.worker.gradients):
            count = 0
            limits = [each.clipping_limit for each in told if each.clipping_limit is not None]
            self.worker.clipping_limit = min(limits, default=self.worker.clipping_limit)
        if not self._events.num_steps:
            self._before_first_step(told)
        self._rows_of_step = self._passes.num_rows / (self._passes.count or 1)
        if not self._passes.knows_part:  # A step may have several batches, or count tokens.
            self._rows_of_step = count / self._samples_per_row
        if self.is_exact and self.ranks.size > 1:
            self.step(count, loss_divisor=WEIGHTED, weight=weight)
        else:
            self.step(count)

    def _announce_step(self, given: int | None, *, is_usable: bool) -> tuple[int, float, list[Announcement]]:
        """Returns this rank's samples and weight, and the steps of all ranks if it has had to wait for those."""
        if not self.has_loader:
            given = whole_number(given)
        iteration = self.iterations.current
        epoch = iteration.epoch
        passes = self._passes
        if not passes.count:  # The script may have set the gradients itself.
            passes.count_part()
        if self._events.num_passes:
            self._edits.before_step()
        count = max(passes.num_rows, 1) if given is None else whole_number(given)
        own = Announcement(
            count if is_usable and self.worker.gradients else 0,
            passes.num_rows,
            passes.count,
            self.worker.clipping_limit,
            self._is_coupled,
            iteration.num_requests,
            passes.part.checksum,
        )
        place = self._events.tell(Event.STEP, list(own))
        is_weighed = passes.weight > 0 and (passes.has_divisors or given is None)
        is_first = epoch is not None and not epoch.has_step
        is_alone = self.has_loader and self.iterations.is_alone and self.iterations.may_train
        self._is_served = self.is_exact and self.skipped.num_taken > 0 and self._events.has_rank_in_call()
        if is_alone and not self._is_served:
            raise CoordinationError(
                f"rank {self.ranks.rank} trains on an iteration over the loader that the other ranks have not begun: "
                "begin it outside any evaluation, and leave the loop by a count that all ranks share, such as "
                "optimizer.global_samples"
            )
        if own.num_samples and not is_first and (is_weighed or not self.is_exact):
            return own.num_samples, passes.weight, [own]
        told = [own, *(Announcement(*each) for each in self._events.hear(place).values())]
        if is_first:
            self.iterations.compare_first_steps(told)
        if not passes.count and any(each.num_passes for each in told):
            return 0, 0.0, told  # Its gradients are those of an earlier step.
        if (
            own.num_samples
            and epoch
            and not (passes.count or self._events.num_steps)
            and given is None
            and len(told) > 1
        ):
            warnings.warn(
                "the gradients do not come from backward(), so they are taken for a mean over this rank's samples: "
                "make them a mean, and pass step() the num_samples that it is over",
                stacklevel=1,
            )
        is_weighed |= (
            passes.weight > 0
            and passes.knows_part
            and all(each.num_samples == each.num_rows for each in told)
        )
        total = sum(each.num_samples for each in told if bool(each.num_passes) == bool(passes.count))
        return own.num_samples, passes.weight if is_weighed else own.num_samples / (total or 1), told

    def _before_first_step(self, told: list[Announcement]) -> None:
        self._samples_per_row = max(sum(each.num_samples for each in told), 1) / self.batch_size
        self._is_coupled = any(each.is_coupled for each in told)
        if self._is_coupled and self.shares.follow_speeds and not self._has_equal_parts:
            self.announce_equal_parts()  # Such a loss was written for DDP's equal parts.
        self._choose_least_rows()
        self._passes.mixes_gradients = self._has_equal_parts
        if self.ranks.size > 1 and not self.skipped.schedulers:
            self.skipped.find_schedulers()

    def after_step(self) -> None:
        events = self._events
        events.num_steps += 1
        events.num_passes = 0
        self.skipped.count_step()
        if self.iterations.current.epoch is not None:
            self.iterations.current.epoch.has_step = True
        if self.skipped.missed is None:
            self._add_time()
        if not self._can_vary:
            self._passes.unclear.check_equal_parts()
        if self._is_served:
            # The script's own count lags by the steps that it has skipped, so it stops later.
            self.skipped.num_taken -= 1
        else:
            self.shares.end_step(self._first_batch_after)
        self._is_served = False
        self.num_rows += self._passes.num_rows
        self.iterations.warn_if_unused()
        self._passes.clear()
        self._is_stepping = False

    def _add_time(self) -> None:
        if rows := self._rows_of_step:
            self._seconds_per_row.append(max(self.clock.last_seconds, 1e-9) / rows)
            self.shares.add_times(rows, rows * median_low(self._seconds_per_row), 0.0)

    def _first_batch_after(self, number: int, num_steps: int) -> int:
        """The batches of a step are divided alike, because they get one weight if only `num_samples` tells it."""
        per_step = self._passes.count or 1
        first = self.iterations.current.epoch.first_number if self.iterations.current.epoch else number
        return number + (first - number) % per_step + num_steps * per_step

    # -- collective calls -------------------------------------------------------------------------------------------

    def before_call(self) -> None:
        self.iterations.confirm()
        if self.skipped.may_be_behind and not self._is_stepping and self.skipped.missed is None:
            self.iterations.end()

    def entering_call(self) -> None:
        if not self.worker.is_closed:  # A later optimizer may have taken its place.
            self.skipped.note_schedule()
            self._edits.at_call()
            self._events.tell_of_call()

    def at_drain(self) -> None:
        self.iterations.warn_if_unused()
        self.iterations.drop(self.skipped.level_after_drain())
        self.settle_at(self._events.num_steps)

    def close(self) -> None:
        super().close()
        self.iterations.remove_forward_hook()
        self.worker.coordinator.callers.remove(self)
        stop_sending_passes_to(self.run_pass)


def whole_number(num_samples: int | None) -> int:
    """Returns the argument of `step`, or raises UsageError."""
    if num_samples is None:
        raise UsageError(
            "the ranks' parts of a batch differ in size, and a sampler cannot see which one the script holds: call "
            "optimizer.step(num_samples=len(inputs)), or give one machine's loader to optimizer.prepare() instead"
        )
    if num_samples != int(num_samples):
        raise UsageError(
            f"num_samples is {float(num_samples):g}, but must be a whole number: pass the number of samples, also if "
            "the loss has class weights"
        )
    return int(num_samples)
