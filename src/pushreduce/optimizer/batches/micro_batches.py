"""Divided batches for a trainer whose ranks all have the micro-batches of each step.

By default, each micro-batch goes to one rank as a whole, which is right for any loss. A trainer that knows how its loss
is reduced may also split a micro-batch between ranks. Otherwise a whole one counts as a single row. `auto` is the
automatic choice of the algorithm.

`self.shares` keeps track of the ranks' speeds, and sizes the local batches by them. `worker.early_average` is the
algorithm if that can average the gradients before the step, as DDP does, and otherwise None.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import islice
from operator import mul
from typing import Any

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.algorithms.worker.coordinator import call_site
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.optimizer.batches.assignment import rows_by_rank
from pushreduce.optimizer.batches.divided_script import DividedScript
from pushreduce.optimizer.batches.same_batches import NUM_COMPARED_FIRST, SameBatches
from pushreduce.optimizer.batches.split_cost import SplitCost, has_room_for_whole, is_whole_step
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice
from pushreduce.optimizer.guards.rank_local import refuse_outside
from pushreduce.optimizer.guards.unfreezing import follow_optimizer
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.speed.step_clock import StepClock

_UNEVEN_RATIO = 1.5
"""The ratio of the largest to the smallest of the first micro-batches above which they count as uneven."""


class DividedMicroBatches(DividedScript):
    """Divides the micro-batches of each step among the ranks, runs this rank's passes, and takes its step.

    Before each step, all ranks call one of two methods once. Suppose that a step has 4 micro-batches of 8 samples:

    - For `accumulate`, a row is a whole micro-batch. Two ranks with speeds of 3 : 1 compute 3 of them and 1.
    - For `accumulating`, a row may be a sample. Two ranks with speeds of 7 : 1 compute 28 samples and 4, so one
      micro-batch is split.

    The local batches follow the ranks' speeds, unless the passes make collective calls (`communicates`) or the trainer
    has called `repeat_everywhere`. Both last for the rest of the job.
    """

    def __init__(
        self, worker: GuardedWorker, clock: StepClock, automatic: AutomaticChoice | None, batch_size: int
    ) -> None:
        super().__init__(worker, clock, automatic, batch_size)
        # BatchNorm's running statistics are averaged over the ranks with equal weights, so no rank may be idle.
        self.set_least_rows(1 if has_batch_statistics(worker.model) else 0)
        self.communicates: bool | None = None
        """Whether the passes make collective calls, so that the ranks need equal local batches. None if unknown."""
        self.is_repeated_everywhere = False
        """Whether every rank computes all micro-batches."""
        self.own_share = 1 / self.ranks.size
        """This rank's fraction of the rows in the present step."""
        self._has_warned_of_short_epochs = False
        self._num_samples = 1
        """The samples that this rank counts for the coming step."""
        self._factor = 1.0
        """The factor on the sum over this rank's passes in the present step. See `accumulate`."""
        self._num_passes = 0
        """The rows of all ranks together, including copies, in the first step that needs equal local batches."""
        self._shares_of_step: list[float] = []
        """The fraction with which each rank's gradient counts in the coming step."""
        self._used: list[nn.Parameter] = []
        """The parameters that got a gradient in the last step in which this rank had rows."""
        self._seen_rows = 0
        """The rows of all ranks in all steps since the start, or since the last call of `count_rows`."""
        self._seen_size = 0
        """The total size of the `_seen_rows`, for example in tokens."""
        self._split_cost = SplitCost(self.ranks.size)
        self.same_batches = SameBatches(worker.coordinator, self._say, self.note_difference)
        """Gives this rank the micro-batches of rank 0, for a trainer whose ranks each draw all of them."""
        self._first_sizes: list[int] = []
        """The sizes of the job's first micro-batches. The ranks have compared those."""

    def accumulate(self, count: int, run: Callable[[int], object], factor: float = 1.0) -> None:
        """Runs this rank's part of `count` micro-batches, and leaves the gradients as DDP's last pass would.

        Args:
            run: Runs the forward and backward pass of the micro-batch with this index.
            factor: The gradient of the batch is `factor` x the sum over all ranks' passes / the number of ranks.
        """
        with self.accumulating([1] * count, [1] * count, factor) as own_rows:
            for index in own_rows:
                run(index)

    @contextmanager
    def accumulating(
        self, num_rows: Sequence[int], row_sizes: Sequence[int], factor: float, *, steps_next: bool = False
    ) -> Iterator[dict[int, range]]:
        """Returns the context in which the caller computes this rank's rows, which it yields by their micro-batch.

        It works like `accumulate`, for micro-batches that may be split or differ in size.

        Args:
            num_rows: The rows of each micro-batch. One that must stay whole counts as one row.
            row_sizes: The size of a row of each micro-batch, with its padding. Both lists need positive entries. They
                must be the same on all ranks, which `same_batches` ensures.
            steps_next: Whether no code of the script runs between the end of this context and the step. That saves
                the ranks a comparison of what they have done to the gradients.
        """
        worker = self.worker
        all_rows = None
        if self.is_repeated_everywhere:
            all_rows = dict(enumerate(map(range, num_rows)))
            # Each micro-batch is listed once for each rank, as one row of size 1. The ranks take turns, so each
            # gets one copy of every micro-batch. The smaller factor makes up for the copies.
            num_rows = row_sizes = [1] * (len(num_rows) * self.ranks.size)
            factor /= self.ranks.size
        self._factor = factor
        with worker.keeping_books():
            if self.communicates or self.is_repeated_everywhere:
                self._require_equal_parts(sum(num_rows))
            stays_whole = self._times_whole(num_rows)
            counts, own_rows = self._assign(num_rows, row_sizes, stays_whole=stays_whole)
            self.own_share = counts[self.ranks.rank] / sum(counts)
            own_size = sum(len(rows) * row_sizes[index] for index, rows in own_rows.items())
            work = self._count_work(own_size, num_rows, row_sizes)
        is_split = any(len(rows) < num_rows[index] for index, rows in own_rows.items())
        # Whole micro-batches may be faster per row. The rank that gets one must not seem faster than one without.
        sets_speed = not stays_whole or len(num_rows) >= self.ranks.size
        timed = self.clock.computing(
            partial(self._add_times, work, own_size, is_split=is_split, sets_speed=sets_speed)
        )
        with worker.no_sync(), self._watching_calls(are_equal=len(set(counts)) == 1), timed:
            yield own_rows if all_rows is None else all_rows
        with worker.keeping_books():
            self._prepare_step(counts, steps_next=steps_next)

    def last_pass(self, weight: float) -> AbstractContextManager[None]:
        """Returns the context of this rank's last pass in `accumulating`, during which all-reduce SGD sends gradients.

        Args:
            weight: The factor by which the caller multiplies all gradients afterwards. It must not edit them otherwise.
        """
        return self.worker.sending(weight * self._factor)

    def of_rank_0(
        self, drawn: list[Any], *, begins_epoch: bool, loaded: list[Any] | None = None
    ) -> list[Any]:
        """Returns the micro-batches to use in place of those that this rank has drawn. See `SameBatches.of_rank_0`."""
        if self.is_repeated_everywhere:
            self._stop_sending_gradients()  # Unfreezing a layer builds a new algorithm.
        if self._works_alone:
            return drawn
        early = self.worker.early_average
        next_draw = self.same_batches.num_draws + 1
        # Only all-reduce SGD sends the checksum, so the other algorithms compare at every power of two.
        may_differ = next_draw.bit_count() == 1 if early is None else early.batches_differ
        used = self.same_batches.of_rank_0(drawn, is_due=begins_epoch or may_differ, loaded=loaded)
        if early is not None:
            early.batch_checksum = self.same_batches.checksum
        return used

    def take_back_step(self, drawn: list[Any]) -> list[Any] | None:
        """Discards the gradients if `accumulating` has shown that the ranks' batches differ. It is collective.

        Returns:
            Rank 0's value of `drawn`, with which the caller must compute the step again, or None if the step is right.
        """
        early = self.worker.early_average
        if early is None or not (early.is_averaged and early.batches_differ):
            return None
        for parameter in self.worker.parameters:
            parameter.grad = None
        early.batch_checksum = 0
        return self.same_batches.replace(drawn)

    def note_sizes(self, sizes: Iterable[int]) -> None:
        """Takes the sizes of a step's micro-batches, and tells `auto` whether the job's first ones vary much."""
        if self._automatic is not None and (room := NUM_COMPARED_FIRST - len(self._first_sizes)):
            self._first_sizes += islice(sizes, room)
            is_uneven = max(self._first_sizes) > _UNEVEN_RATIO * min(self._first_sizes)
            self._automatic.describe(has_uneven_steps=is_uneven)

    def close(self) -> None:
        """Compares the last draws, and then closes as the base class does."""
        self.same_batches.close()
        super().close()

    def count_rows(self, batch_size: int) -> None:
        """Sets the rows of a typical batch, when the trainer begins or ceases to split its micro-batches.

        That changes what a row is, so the totals of the earlier rows are reset.
        """
        self.shares.change_unit(batch_size)
        self.batch_size = batch_size
        if self._automatic is not None:
            self._automatic.describe(batch_size=batch_size)
        self._seen_rows = 0
        self._seen_size = 0
        self._split_cost = SplitCost(self.ranks.size)

    def keep_sizes_equal(self, cause: str) -> None:
        """Gives all ranks equal local batches for the rest of the job, and says so once. `cause` follows "because"."""
        if not self.communicates:
            self.communicates = True
            self._say(f"a fast host cannot compute more of each batch than a slow one, because {cause}")

    def repeat_everywhere(self) -> None:
        """Makes every rank compute all micro-batches from now on, so that its model is one machine's."""
        self.is_repeated_everywhere = True
        self._stop_sending_gradients()

    def _stop_sending_gradients(self) -> None:
        """Keeps all-reduce SGD from rounding and sending gradients that every rank has. Other algorithms go on."""
        worker = self.worker
        if worker.early_average is None or self._works_alone:
            return
        worker.early_average.works_alone = True
        if worker.drift is not None:
            worker.drift.stop()
        if self._automatic is not None:
            self._automatic.keep_algorithm()

    @property
    def _works_alone(self) -> bool:
        """Whether each rank trains by itself, and the model of rank 0 counts."""
        return self.worker.early_average is not None and self.worker.early_average.works_alone

    def note_idle_ranks(self, cause: str, remedy: str) -> None:
        """Warns that a step has too few micro-batches for all ranks.

        Args:
            cause: A clause that follows "because".
            remedy: An instruction that follows "To use all,".
        """
        num_useful = 1 if self.is_repeated_everywhere else self.batch_size
        # This holds if `pushreduce run` has started the script and has given it its algorithm.
        if has_agent() and client().is_attached:
            remedy += ". For DDP's larger batch instead, add --ddp to the options of pushreduce run"
        line = f"only {num_useful} of the {self.ranks.size} processes can do useful work, because {cause}"
        if num_useful == 1 and self.ranks.local_size < self.ranks.size:
            line = f"the other hosts do not help: {line}"
        if self._works_alone:
            line += ". Each takes one machine's steps by itself"
        self._say(f"warning: {line}. To use all, {remedy}")

    def note_repeated_first_pass(self, micro_batches_per_epoch: float) -> None:
        """Warns once if epochs are so short that it costs much to compute their first micro-batch on every rank."""
        is_short = micro_batches_per_epoch < 2 * self.ranks.size
        if is_short and not (self._has_warned_of_short_epochs or self.is_repeated_everywhere):
            self._has_warned_of_short_epochs = True
            self._say(
                f"warning: every process computes the first of an epoch's {micro_batches_per_epoch} micro-batches, "
                "which costs much of the speed-up. To gain more, use longer epochs or smaller micro-batches"
            )

    def _require_equal_parts(self, total_rows: int) -> None:
        """Gives all ranks equal parts of a step with so many rows."""
        self._num_passes = self._num_passes or total_rows
        # A minimum as large as the batch gives equal local batches.
        self.set_least_rows(total_rows, computed_rows=self._num_passes)

    def _assign(
        self, num_rows: Sequence[int], row_sizes: Sequence[int], *, stays_whole: bool
    ) -> tuple[Sequence[int], dict[int, range]]:
        """Returns each rank's number of rows in a step, and this rank's rows by the index of their micro-batch."""
        if not stays_whole:
            counts = self.divide(sum(num_rows))
            return counts, self._rows_by_rank(num_rows, counts, row_sizes)[self.ranks.rank]
        sizes = list(map(mul, num_rows, row_sizes, strict=False))
        indices_by_rank = self._rows_by_rank([1] * len(num_rows), self.divide(len(num_rows)), sizes)
        own_rows = {index: range(num_rows[index]) for index in indices_by_rank[self.ranks.rank]}
        return [sum(num_rows[index] for index in indices) for indices in indices_by_rank], own_rows

    def _rows_by_rank(
        self, num_rows: Sequence[int], counts: tuple[int, ...], row_sizes: Sequence[int]
    ) -> Sequence[dict[int, range]]:
        # Balancing swaps long rows for short ones. It may change a rank's number of passes, and so of
        # collective calls.
        balances = not self.communicates and len(set(row_sizes)) > 1
        return rows_by_rank(tuple(num_rows), counts, tuple(row_sizes) if balances else None)

    def _times_whole(self, num_rows: Sequence[int]) -> bool:
        """Returns whether this step splits no micro-batch, so that it shows one machine's speed. It is collective."""
        num_ranks = self.ranks.size
        is_due = is_whole_step(self.shares.num_steps + 1, num_ranks)
        has_other_hosts = self.ranks.local_size < num_ranks
        if not (is_due and has_other_hosts and self.shares.follow_speeds) or self.shares.least:
            return False
        # A rank with weights of its own would fall a step behind if it got no micro-batch.
        if len(num_rows) < num_ranks and not self.worker.algorithm.holds_shared_weights:
            return False
        device = self.worker.algorithm.parameters.device
        can_stay_whole = max(num_rows) > 1 and has_room_for_whole(device, max(num_ranks / len(num_rows), 1))
        return all(
            self.worker.coordinator.all_gather_object("the timing of whole micro-batches", can_stay_whole)
        )

    def _add_times(self, work: float, size: int, seconds: float, *, is_split: bool, sets_speed: bool) -> None:
        """Takes the time of this rank's passes, by which the batches are divided and the speed-up is measured."""
        if sets_speed:
            self.shares.add_times(work, seconds, fixed_seconds=0.0)
        self.clock.count_local_batch(work, num_copies=self.ranks.size if self.is_repeated_everywhere else 1)
        seconds_if_whole = self._split_cost.seconds_if_whole(seconds, size, is_split=is_split)
        self.clock.count_passes(seconds, seconds_if_whole)
        if sets_speed and seconds_if_whole:
            self.shares.split_cost = seconds / seconds_if_whole

    def _prepare_step(self, counts: Sequence[int], *, steps_next: bool) -> None:
        """Leaves the gradients of this rank's passes as DDP's last pass would. See `_scale_gradients`."""
        worker = self.worker
        num_own = counts[self.ranks.rank]
        if self._automatic is not None and not self._automatic.is_final:
            self._automatic.end_passes(num_own)
        if num_own:
            self._used = [parameter for parameter in worker.parameters if parameter.grad is not None]
        elif worker.early_average is not None:
            # After an overflow, `.grad` may still hold the ranks' last mean gradient, because no step has used it.
            # A backward pass would take that mean out again, but this rank has made none.
            worker.early_average.before_accumulating()
        if not self.communicates:
            self.shares.end_step()  # This may start an exchange of the ranks' speeds.
        follow_optimizer(worker, in_step=True)  # Parameters that were just unfrozen must be scaled too.
        self._scale_gradients(counts)
        # This does nothing unless the algorithm averages before the step.
        worker.average_gradients(self._num_samples if steps_next else 0)
        self._ensure_gradients()

    def _scale_gradients(self, counts: Sequence[int]) -> None:
        """Scales the sum over this rank's passes, and records the samples and shares for `take_step`.

        Args:
            counts: Each rank's rows of the step.
        """
        worker = self.worker
        factor = self._factor
        num_ranks = self.ranks.size
        total_rows = sum(counts)
        num_own = counts[self.ranks.rank]
        if worker.algorithm.holds_shared_weights:
            # All ranks have the same parameters and apply the mean gradient. Each has the sum over its own
            # passes, so the plain mean is the right one, and all ranks must count equally.
            self._num_samples = max(total_rows // num_ranks, 1)
            self._shares_of_step = [1 / num_ranks] * num_ranks
        else:
            # This rank's gradient must by itself be an estimate of the whole batch's. So it is scaled to the
            # rows of an equal local batch, and counts by its real share. An idle rank must not divide by 0.
            self._num_samples = num_own
            self._shares_of_step = [count / total_rows for count in counts]
            factor *= total_rows / (num_ranks * num_own or 1)
        if factor != 1.0 and worker.gradients:
            torch_private.foreach_mul_(worker.gradients, factor)

    def _ensure_gradients(self) -> None:
        """Gives this rank gradients of zero if it has none, unless the ranks have averaged theirs already."""
        worker = self.worker
        # Clipping and loss scaling must run on all ranks or on none, and skip a rank without gradients.
        if not (worker.has_mean_gradient or worker.gradients):
            # `_used` is empty until this rank has had rows.
            for parameter in self._used or worker.parameters:
                parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None

    def _count_work(self, own_size: int, num_rows: Sequence[int], row_sizes: Sequence[int]) -> float:
        """Adds a step to `_seen_rows` and `_seen_size`, and returns this rank's work in that step.

        The work is `own_size`, the total size of its rows, divided by the mean size of all `_seen_rows`. A row of twice
        the mean size thus counts as two, so that long rows do not make a rank look slow.
        """
        self._seen_rows += sum(num_rows)
        self._seen_size += sum(map(mul, num_rows, row_sizes, strict=False))
        return own_size * self._seen_rows / self._seen_size

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes the step that `accumulate` or `accumulating` has prepared. It ignores `num_samples`."""
        if self.worker.trained_outside and self.ranks.size > 1 and not self.is_repeated_everywhere:
            refuse_outside(self.worker.trained_outside)
        count = self._num_samples if is_usable else 0  # With 0, this rank takes part without a gradient.
        early = self.worker.early_average
        # With a divisor, all-reduce SGD sends the gradients without first comparing the ranks' batch sizes.
        averages_in_step = early is not None and not early.averages_early
        self.step(count, self._shares_of_step, loss_divisor=count if averages_in_step else None)

    @contextmanager
    def _watching_calls(self, *, are_equal: bool) -> Iterator[None]:
        """Returns a context for a step's passes, in which a collective call sets `communicates`.

        That keeps the parts of all later steps equal, which the user is told once.

        Args:
            are_equal: Whether this step's local batches are equal. If not, a collective call raises UsageError,
                because the ranks would make different numbers of calls.
        """
        coordinator = self.worker.coordinator
        did_communicate = self.communicates
        original_hook = coordinator.before_call  # This hook runs at the start of every collective call.

        def before_call() -> None:
            if not are_equal:
                raise UsageError(
                    f"the loss makes a collective call{call_site()}, but the ranks compute unequal parts of this "
                    "batch: make the call outside the loss, or in every step from the first"
                )
            self.communicates = True
            original_hook()

        self.communicates = bool(did_communicate)
        coordinator.before_call = before_call
        try:
            yield
        finally:
            coordinator.before_call = original_hook
        if self.communicates and not did_communicate:
            self.announce_equal_sizes()
