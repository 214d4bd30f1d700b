"""Divided batches in a script's own loop, which may skip, look at, accumulate or read ahead as it likes.

The script does not declare what it does, so `DividedLoop` follows its requests for batches, its backward passes and its
steps (`loop_events.py`). A rank that asks for the next batch while the others take a step takes that step first.

An iteration over the loader has an `epoch` if all ranks have begun it together.

The gradient of the whole batch is a weighted sum of the ranks' gradients. If possible, the weights come from the counts
that the loss is a mean over.

The base class provides `ranks`, which is the communicator, and `shares`, which exchanges the ranks' speeds
every few steps and sizes the local batches by them.
"""

from __future__ import annotations

import sys
from collections import deque
from statistics import median_low
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

from pushreduce.algorithms.base.algorithm import WEIGHTED
from pushreduce.algorithms.base.shares import fewest_rows, has_batch_statistics
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.optimizer.batches.divided import differences_of_layers
from pushreduce.optimizer.batches.divided_script import DividedScript
from pushreduce.optimizer.batches.loop.gradient_edits import GradientEdits
from pushreduce.optimizer.batches.loop.iterations import Iteration, Iterations
from pushreduce.optimizer.batches.loop.loop_events import Event, LoopEvents
from pushreduce.optimizer.batches.loop.passes import DividedBackwardPasses
from pushreduce.optimizer.batches.loop.skipped_steps import Announcement, SkippedSteps
from pushreduce.optimizer.batches.schedulers import SharedPlateau
from pushreduce.optimizer.batches.weighing import (
    LocalBatchInfo,
    RunBackward,
    send_passes_to,
    stop_sending_passes_to,
)
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice
from pushreduce.optimizer.guards.rank_local import refuse_outside
from pushreduce.optimizer.guards.worker import GuardedWorker, workers_of
from pushreduce.optimizer.speed.step_clock import StepClock

_NUM_RECENT_STEPS = 3
"""The number of steps whose median time gives a rank's speed. The median ignores a step that an evaluation delayed."""
_PARTS_OF_LOOP = "a loss that compares samples would see only one rank's part of a batch"
"""The clause that tells the user how a divided loop may differ from one machine's.

A script's loop cannot be rerun on a whole batch for comparison, so only its author knows whether the model changes.
"""


class DividedLoop(DividedScript):
    """The batch divider for a script's own loop. Every rank has one, and the constructor is collective.

    For example, if rank 0 is three times as fast as rank 1, it gets 24 rows of a batch of 32, and rank 1 gets 8. Each
    script computes the mean loss of its own rows. The step adds up the gradients with the weights 24/32 and 8/32, which
    gives one machine's gradient. If the loss is a mean over tokens, the weights follow the tokens instead.

    The script's actions arrive here in this order:

    1. Iterating over the loader calls `begin_iteration`, in which the ranks agree on the order of the data.
    2. The loader calls `split` for each batch, perhaps far ahead of the script.
    3. `loss.backward()` calls `run_backward`, which finds the weight of this rank's gradient. In a step's last
       pass, all-reduce SGD also averages the gradients.
    4. `optimizer.step()` calls `take_step` and then `after_step`.

    If the script skips a step that other ranks take, `SkippedSteps` calls `optimizer.step()` in its place. During that
    call, `skipped.missed` is not None.

    Args:
        optimizer: The script's optimizer, whose `step` leads to `take_step`.
        has_loader: Whether the local batches come from a prepared loader. Otherwise they come from a sampler, which
            cannot see which of them the script holds.
        automatic: The object that chooses the algorithm, or None if the script has named one.
        is_strict: Whether it is an error if the ranks' gradients cannot be weighed. Otherwise that gives a
            warning. See `UnclearLoss`.

    Raises:
        UsageError: If the batch is too small to give every rank a local batch.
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
        # BatchNorm cannot always compute its statistics from a single row.
        self._min_local_rows = 2 if has_batch_statistics(worker.model) else 1
        """The rows of the smallest local batch that the script can compute at all."""
        needed = self._min_local_rows * self.ranks.size
        if self.ranks.size > 1 and batch_size < needed:
            raise UsageError(
                f"each of the {self.ranks.size} ranks needs a part of every batch: raise batch_size from {batch_size} "
                f"to {needed}, or use fewer ranks"
            )
        if has_loader and self.ranks.size > 1 and batch_size >= 4 * self.ranks.size:
            self._min_local_rows = 2  # Code for one machine may squeeze or skip a batch of one sample.
        self._earlier_workers = [other for other in workers_of(worker.coordinator) if other.has_stepped]
        """The workers of optimizers that have trained before this loop, and are taken to have no part in it."""
        self._others_wait_in_call = False
        """Whether other ranks take part in this step while they wait in a collective call."""
        worker.leave_averaging_to_loop()  # `backward()` must not average gradients that have yet to be weighed.
        worker.fetch_mean = self._fetch_mean
        self.has_loader = has_loader
        self._events = events = LoopEvents(worker)
        self._passes = passes = DividedBackwardPasses(worker, events, is_strict=is_strict)
        self.skipped = SkippedSteps(worker, optimizer, events, passes)
        self.iterations = Iterations(
            worker, events, passes, self.skipped, self.run_backward, has_loader=has_loader
        )
        self._edits = GradientEdits(worker)
        self._is_stepping = False
        self._seconds_per_row: deque[float] = deque(maxlen=_NUM_RECENT_STEPS)
        self.num_rows = 0
        """The rows that this rank has trained on."""
        self._rows_of_step = 0.0
        """This rank's rows per batch in the current step, by which its speed is measured."""
        self._samples_per_row = 0.0
        """The samples, such as tokens, that all ranks have counted in the first step, divided by the batch size."""
        self._vector_calls_at_start = worker.coordinator.num_vector_calls
        """The number of collective calls on vectors before this iteration. See `run_backward` for its use."""
        self._is_coupled = any(isinstance(module, nn.SyncBatchNorm) for module in worker.model.modules())
        """Whether a rank's gradients also come from the other ranks' losses, as under SyncBatchNorm."""
        self._has_equal_sizes = False
        self._choose_least_rows()
        worker.coordinator.callers.append(self)  # The coordinator calls `before_call` and `entering_call`.
        send_passes_to(self.run_backward)
        # An algorithm that needs equal local batches has its own notice, which the base class has printed.
        if automatic is not None or worker.algorithm.follows_shares:
            self.notices.note_difference("; ".join([*differences_of_layers(worker.model), _PARTS_OF_LOOP]))

    @property
    def _other_workers(self) -> set[GuardedWorker]:
        """The workers of the other optimizers that train in this loop, such as a GAN's second one."""
        return set(workers_of(self.worker.coordinator)) - {self.worker, *self._earlier_workers}

    @property
    def _has_other_mean(self) -> bool:
        """Whether another optimizer, or FSDP, averages its gradients with equal weights."""
        uses_fsdp = self.worker.sharded is not None
        return uses_fsdp or (self.has_loader and bool(self._other_workers))

    @property
    def _can_vary(self) -> bool:
        """Whether the ranks' local batches can become unequal."""
        has_spare_rows = self.batch_size // self.ranks.size > self._min_local_rows
        return has_spare_rows and self.shares.follow_speeds and not self._has_equal_sizes

    def _choose_least_rows(self) -> None:
        """Decides whether the local batches must be equal, and otherwise how small they may get."""
        self._has_equal_sizes = self._is_coupled or self._has_other_mean
        # This is 1 unless the model has BatchNorm, which very small local batches would harm.
        fewest = fewest_rows(self.worker.model, self.batch_size // self.ranks.size)
        # A minimum that exceeds the batch size gives equal local batches.
        self.set_least_rows(sys.maxsize if self._has_equal_sizes else max(fewest, self._min_local_rows))

    def share_metric(self, scheduler: object) -> object:
        """Wraps a `ReduceLROnPlateau` so that it decides alike on all ranks. Returns any other scheduler as it is."""
        if isinstance(scheduler, ReduceLROnPlateau):
            return SharedPlateau(scheduler, self.worker.coordinator, lambda: self.num_rows)
        return scheduler

    # -- batches ----------------------------------------------------------------------------------------------------

    def begin_iteration(self, order: Any) -> Iteration:
        """Begins an iteration over the loader, together with the other ranks if they begin one too.

        Args:
            order: The value that decides the order of the batches, such as a random state. Only rank 0's is used.
        """
        iteration = self.iterations.begin(order, self.shares.num_drawn)
        # The new iteration is not current if it is nested in another, or if this rank begins it alone.
        if iteration is self.iterations.current:
            self._vector_calls_at_start = self.worker.coordinator.num_vector_calls
            self.clock.begin_step()  # The time between two epochs must not count as a slow step.
        return iteration

    def split[T](
        self, iteration: Iteration, index: int, batch: list[T], checksum: str = ""
    ) -> tuple[LocalBatchInfo, list[T]]:
        """Returns this rank's part of an iteration's batch with that index, and the rows in it.

        A loader may call it far ahead of the script. Every rank gets all rows of a batch that is too small to divide.

        Args:
            checksum: A checksum of the whole batch, by which the ranks check that they draw the same data.
        """
        size = len(batch)
        if size < self._min_local_rows * self.ranks.size:
            whole = LocalBatchInfo(size, rows_of_batch=size, num_copies=self.ranks.size, checksum=checksum)
            return whole, batch
        if (epoch := iteration.epoch) is None:
            # Unlike `divide`, this never waits for the other ranks, which are not in this iteration.
            counts = list(self.shares.by_latest_speeds(size))
        else:
            batch_number = epoch.first_number + index
            counts = list(self.divide(size, batch_number))
            # `first_timed_batch` is the first batch that is divided by measured speeds, on all ranks.
            if batch_number == self.shares.first_timed_batch and not self._has_equal_sizes:
                self._make_unequal(counts)
        rows = batch[self.own_rows(counts)]
        return LocalBatchInfo(len(rows), rows_of_batch=size, num_copies=1, checksum=checksum), rows

    def _make_unequal(self, counts: list[int]) -> None:
        """Changes nearly equal local batches in place, such as [8, 8] to [9, 7].

        This happens to one batch of a job, because only parts of two sizes reveal a loss that is a sum (`UnclearLoss`).
        """
        if max(counts) - min(counts) <= 1:
            for rank in range(1, len(counts), 2):
                if counts[rank] > self._min_local_rows:
                    counts[rank] -= 1
                    counts[rank - 1] += 1

    # -- passes and steps -------------------------------------------------------------------------------------------

    def run_backward(self, loss: torch.Tensor | None, run: RunBackward) -> None:
        """Runs one of the script's backward passes, and weighs it if it trains on a divided batch.

        Args:
            loss: The tensor from which the backward pass starts, or None if the script has passed a sequence.
            run: Runs the backward pass as the script has asked for it.
        """
        # A backward pass is left as it is before the first epoch, on a batch that this rank has drawn without the
        # others, after `close()`, and inside `consensus()`, where the script evaluates or saves the model.
        if self.iterations.current.epoch is None or self.iterations.is_alone or not self.iterations.may_train:
            run()
            return
        self.iterations.note_training()
        passes = self._passes
        is_first_pass_of_job = self._events.num_steps == 0 and passes.count == 0
        if is_first_pass_of_job:
            # A collective call on vectors since the iteration began is taken for a part of the model or its loss.
            self._is_coupled |= self.worker.coordinator.num_vector_calls != self._vector_calls_at_start
            passes.mixes_gradients = self._is_coupled or self._has_other_mean
        if self.ranks.size == 1:
            run()
        elif self.is_exact:
            passes.run_exactly(loss, run, self.skipped.catch_up)
            if passes.mixes_gradients and passes.has_divisors:
                # The weights were applied to the loss, and so have reached the other optimizers' gradients.
                # Those optimizers must not weigh the ranks again, so all ranks count equally many samples in
                # their next step.
                for other in self._other_workers:
                    other.equal_samples = self.batch_size // self.ranks.size
        else:
            passes.run_locally(loss, run)
        passes.count += 1
        passes.count_local_batch()
        self._events.num_passes += 1
        if self.ranks.size > 1:
            self._edits.after_pass(self._events.num_steps)

    def _fetch_mean(self, can_wait: bool) -> None:
        """Averages the gradients before the script clips them, after a pass that was not expected to be the last."""
        if self.iterations.may_train and self._passes.all_want_mean(can_wait=can_wait):
            self._edits.before_step()
            self._passes.average()
            self._edits.after_pass(self._events.num_steps)

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Announces and takes a step of the script, or takes a step that `SkippedSteps` makes up for.

        A rank without usable gradients still takes part in the step, with 0 samples. The step's rows are kept
        for measuring this rank's speed.

        Args:
            num_samples: The number that the script has passed to `step`, if any.
            is_usable: Whether the gradients can be used, which they cannot after an overflow.
        """
        if self.ranks.size > 1:
            refuse_outside(self.worker.trained_outside)
        self._is_stepping = True
        self.iterations.note_training()  # A step shows that the script trains on this loader's iteration.
        if self.skipped.missed is None:
            own_samples, weight, told = self._announce_step(num_samples, is_usable=is_usable)
            self._passes.note_step(weight)
        else:
            # The script has skipped this step, but earlier batches of it may have left gradients that count.
            weight = self._passes.weight
            # Only exact training weighs its backward passes. Otherwise, any pass counts.
            contributes = weight > 0 if self.is_exact else self._passes.count > 0
            own_samples = max(self._passes.num_rows, 1) if contributes else 0
            told = [self.skipped.missed]
        if not (own_samples and self.worker.gradients):
            own_samples = 0
            # A rank without gradients must still clip the common gradient as the others do.
            limits = [
                announcement.clipping_limit
                for announcement in told
                if announcement.clipping_limit is not None
            ]
            self.worker.clipping_limit = min(limits, default=self.worker.clipping_limit)
        if not self._events.num_steps:
            self._before_first_step(told)
        self._rows_of_step = self._passes.num_rows / (self._passes.count or 1)
        if not self._passes.knows_local_batch:
            # The local batch that the script holds is unknown, because a sampler's loader draws ahead. Its rows are
            # estimated from the script's samples instead, which may span several batches or be tokens.
            self._rows_of_step = own_samples / self._samples_per_row
        if self.is_exact and self.ranks.size > 1:
            # Own gradients are multiplied by `weight`, and `WEIGHTED` makes the algorithm only add them up.
            self.step(
                own_samples, loss_divisor=WEIGHTED, weight=1.0 if self.worker.has_mean_gradient else weight
            )
        else:
            self.step(own_samples)

    def _announce_step(self, given: int | None, *, is_usable: bool) -> tuple[int, float, list[Announcement]]:
        """Tells the other ranks of this rank's step, and waits for their announcements only if it needs them.

        It needs them in three cases:

        - This is the first step of an epoch, in which the ranks check that they draw the same batches.
        - This rank has no samples, and must learn from the others to which norm the step clips.
        - Training is exact and the backward passes have not settled the weight, which then follows the ranks' samples.

        Args:
            given: The `num_samples` that the script has passed to `step`, if any.
            is_usable: Whether this rank's gradients may count. Otherwise it announces 0 samples.

        Returns:
            This rank's samples, the weight of its gradients, and the announcements that it has, with its own first.
        """
        if not self.has_loader:  # With a sampler, the script must pass its samples, so None raises an error.
            given = whole_number(given)
        epoch = self.iterations.current.epoch
        passes = self._passes
        if not passes.count:  # The script may have set the gradients itself.
            passes.count_local_batch()
        if self._events.num_passes:
            # A backward pass has run since the last batch, so its norms can be compared.
            self._edits.before_step()
        own = self._describe_step(given, is_usable=is_usable)
        place = self._events.tell(Event.STEP, list(own))
        # The script's own count overrides a weight that the backward passes have only guessed from the rows.
        knows_weight = passes.weight > 0 and (passes.has_divisors or passes.was_averaged or given is None)
        is_first_of_epoch = epoch is not None and not epoch.has_step
        # A script that counts its own steps lags by those that were taken in its place. It therefore still
        # steps when the other ranks have left their loops and wait in a collective call, such as `finish()`.
        self._others_wait_in_call = (
            self.is_exact and self.skipped.num_taken > 0 and self._events.has_rank_in_call()
        )
        self._refuse_training_alone()
        if own.num_samples and not is_first_of_epoch and (knows_weight or not self.is_exact):
            return own.num_samples, passes.weight, [own]

        of_others = self._events.hear(place)  # This waits, and leaves out the ranks that skip the step.
        told = [own, *(Announcement(*values) for values in of_others.values())]
        if is_first_of_epoch:
            self.iterations.compare_first_steps(told)
        if not passes.count and any(announcement.num_passes for announcement in told):
            return 0, 0.0, told  # This rank's gradients are those of an earlier step.
        begins_without_pass = epoch is not None and passes.count == 0 and self._events.num_steps == 0
        if own.num_samples and begins_without_pass and given is None and len(told) > 1:
            passes.unclear.report(
                "the gradients do not come from backward(), and each rank has only a part of the batch: make them a "
                "mean, and pass step() the num_samples that it is over",
                is_certain=self.is_exact,
            )
        # A weight that was guessed from the rows is right after all if every rank counts just its rows.
        are_samples_rows = all(announcement.num_samples == announcement.num_rows for announcement in told)
        if knows_weight or (passes.weight > 0 and passes.knows_local_batch and are_samples_rows):
            return own.num_samples, passes.weight, told
        # The weight is this rank's share of the samples. If any rank has made a backward pass, those without one
        # contribute nothing, and so are left out of the total.
        total = sum(
            announcement.num_samples
            for announcement in told
            if bool(announcement.num_passes) == bool(passes.count)
        )
        return own.num_samples, own.num_samples / (total or 1), told

    def _describe_step(self, given: int | None, *, is_usable: bool) -> Announcement:
        """Returns this rank's announcement. Its samples are its rows, unless the script has `given` a number."""
        passes = self._passes
        count = max(passes.num_rows, 1) if given is None else whole_number(given)
        return Announcement(
            num_samples=count if is_usable and self.worker.gradients else 0,
            num_rows=passes.num_rows,
            num_passes=passes.count,
            clipping_limit=self.worker.clipping_limit,
            is_coupled=self._is_coupled,
            num_requests=self.iterations.current.num_requests,
            checksum=passes.local_batch.checksum,
        )

    def _refuse_training_alone(self) -> None:
        """Raises CoordinationError unless the other ranks are in this iteration, or take the step while they wait."""
        is_alone = self.has_loader and self.iterations.is_alone and self.iterations.may_train
        if is_alone and not self._others_wait_in_call:
            raise CoordinationError(
                f"rank {self.ranks.rank} trains on an iteration over the loader that the other ranks have not begun: "
                "begin it outside any evaluation, and leave the loop by a count that all ranks share, such as "
                "optimizer.global_samples"
            )

    def _before_first_step(self, told: list[Announcement]) -> None:
        """Learns from the first announcements what the script counts, and whether the local batches must be equal.

        Unless the script has passed schedulers to `prepare`, it also searches for them, so that
        `SkippedSteps` can advance them after a skipped step.
        """
        self._samples_per_row = (
            max(sum(announcement.num_samples for announcement in told), 1) / self.batch_size
        )
        self._is_coupled = any(announcement.is_coupled for announcement in told)
        if self._is_coupled and self.shares.follow_speeds and not self._has_equal_sizes:
            self.notices.announce_equal_sizes()  # Such a loss was written for DDP's equal local batches.
        self._choose_least_rows()
        self._passes.mixes_gradients = self._has_equal_sizes
        if self.ranks.size > 1 and not self.skipped.schedulers:
            self.skipped.find_schedulers()

    def after_step(self) -> None:
        """Counts the step and its time, exchanges the ranks' speeds if that is due, and clears the backward passes."""
        events = self._events
        events.num_steps += 1
        events.num_passes = 0
        self.skipped.count_step()
        if self.iterations.current.epoch is not None:
            self.iterations.current.epoch.has_step = True
        if self.skipped.missed is None:
            self._add_time()
        self.clock.count_local_batch(self._rows_of_step * (self._passes.count or 1))
        if not self._can_vary:
            # Only parts of two sizes reveal a loss that is a sum, so this warns of one that looks like a sum.
            self._passes.unclear.check_equal_sizes()
        if self._others_wait_in_call:
            # The script has made up for one of the steps by which its own count lags. The other ranks' loops
            # do not see this step, so it does not count towards the next exchange of speeds.
            self.skipped.num_taken -= 1
        else:
            self.shares.end_step(self._first_batch_after)
        self._others_wait_in_call = False
        self.num_rows += self._passes.num_rows
        self.iterations.warn_if_unused()
        self._passes.clear()
        self._is_stepping = False

    def _add_time(self) -> None:
        """Gives `shares` the time of this step, smoothed by the median of the recent ones."""
        if rows := self._rows_of_step:
            # The time must be positive, because `shares` takes 0 for a rank that has not been timed.
            self._seconds_per_row.append(max(self.clock.last_seconds, 1e-9) / rows)
            seconds = rows * median_low(self._seconds_per_row)
            self.shares.add_times(rows, seconds, fixed_seconds=0.0)

    def _first_batch_after(self, number: int, num_steps: int) -> int:
        """Rounds a batch's number up to the start of a step, and returns the number `num_steps` steps after that.

        If steps begin at the batches 0, 4, 8 and so on, batch 5 and one step give 12. A division may change only at
        the start of a step, because a weight that comes from `num_samples` applies to all batches of that step.
        """
        # Each backward pass of the last step is taken for one batch.
        batches_per_step = self._passes.count or 1
        epoch = self.iterations.current.epoch
        first_of_epoch = epoch.first_number if epoch else number
        start_of_step = number + (first_of_epoch - number) % batches_per_step
        return start_of_step + num_steps * batches_per_step

    # -- collective calls -------------------------------------------------------------------------------------------

    def before_call(self) -> None:
        """Takes the steps that this rank has missed at the end of its last iteration.

        It runs before each collective call, which the other ranks cannot join while they wait in such a step.
        """
        # Rank 0 may have begun an iteration without the others' answers, which it must read before the call.
        self.iterations.confirm()
        # A call may also come from inside a step, which must not begin another one.
        if self.skipped.may_be_behind and not self._is_stepping and self.skipped.missed is None:
            self.iterations.end()

    def entering_call(self) -> None:
        """Tells the other ranks that this one enters a collective call. The coordinator calls it."""
        if not self.worker.is_closed:  # A later optimizer may have taken its place.
            self.skipped.note_schedule()
            self._edits.at_call()
            self._events.tell_of_call()

    def at_drain(self) -> None:
        """Advances this rank's counts, schedulers and loader to those of the furthest rank. It is collective.

        It runs whenever the algorithm's messages in flight have been drained, as in `finish()`.
        """
        self.iterations.level_after_drain()
        self.settle_at(self._events.num_steps)  # This joins the exchanges of speeds of the missed steps.

    def close(self) -> None:
        """Completes the exchanges of speeds, and stops following the script. It is collective."""
        super().close()
        self.iterations.remove_forward_hook()
        self.worker.coordinator.callers.remove(self)
        stop_sending_passes_to(self.run_backward)


def whole_number(num_samples: int | None) -> int:
    """Returns the `num_samples` of `step` as an int. Raises UsageError if it is missing or has a fraction."""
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
