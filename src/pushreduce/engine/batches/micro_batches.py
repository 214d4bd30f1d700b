"""Divided batches for a trainer whose ranks all have the micro-batches of each step.

By default, each micro-batch goes to one rank as a whole, which is right for any loss. A trainer that knows how its loss
is reduced may also cut a micro-batch between ranks. A *row* is the smallest piece that a rank can get, and a rank's
*part* is its rows of a step. `auto` is the automatic choice of the algorithm.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from operator import mul

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.engine.automatic_choice import AutomaticChoice
from pushreduce.engine.batches.assignment import Assignment
from pushreduce.engine.batches.divided_script import DividedScript
from pushreduce.engine.collectives.coordinator import call_site
from pushreduce.engine.guards.worker import GuardedWorker
from pushreduce.engine.step_clock import StepClock

_UNEVEN_RATIO = 1.5
"""The ratio of the largest to the smallest of the first micro-batches above which they count as uneven."""
_NUM_FIRST_SIZES = 16
"""The number of micro-batches that `_UNEVEN_RATIO` is applied to, rounded up to whole steps."""


class DividedMicroBatches(DividedScript):
    """Divides the micro-batches of each step among the ranks, runs this rank's passes, and takes its step.

    Before each step, all ranks call one of two methods once. Suppose that a step has 4 micro-batches of 8 samples:

    - For `accumulate`, a row is a whole micro-batch. Two ranks with speeds of 3 : 1 compute 3 of them and 1.
    - For `accumulate_rows`, a row may be a sample. Two ranks with speeds of 7 : 1 compute 28 samples and 4, so one
      micro-batch is cut.

    The parts follow the ranks' speeds, unless the passes make collective calls (`communicates`) or the trainer has
    called `repeat_everywhere`. Both last for the rest of the job.
    """

    def __init__(
        self, worker: GuardedWorker, clock: StepClock, automatic: AutomaticChoice | None, batch_size: int
    ) -> None:
        super().__init__(worker, clock, automatic, batch_size)
        # BatchNorm's running statistics are averaged over the ranks with equal weights, so no rank may be idle.
        self._least_rows = 1 if has_batch_statistics(worker.model) else 0
        """The rows that even the slowest rank gets in each step."""
        self.communicates: bool | None = None
        """Whether the passes make collective calls, so that all ranks need equal parts. None means not yet known."""
        self.is_repeated_everywhere = False
        """Whether every rank computes all micro-batches."""
        self._num_samples = 1
        """The samples that this rank counts for the coming step."""
        self._num_passes = 0
        """The passes of all ranks together, including repeated ones, in the first step that needs equal parts."""
        self._shares_of_step: list[float] = []
        self._used: list[nn.Parameter] = []
        """The parameters that got a gradient from this rank's last micro-batch."""
        self._seen_rows = 0
        """The rows of all ranks in all steps since the start, or since the last call of `count_rows`."""
        self._seen_size = 0
        """The total size of the `_seen_rows`, for example in tokens."""
        self._size_with_waiting = 0.0
        """The size that the `_seen_rows` would have if each had the mean size on its step's busiest rank.

        The busiest rank is the one with the longest rows on average. All others wait for it.
        """
        self._checksum_of_sizes = 0
        """A checksum of the sizes of all micro-batches since the ranks last compared them."""
        self._have_batches_differed = False
        self._first_sizes: list[int] = []

    def accumulate(self, count: int, run: Callable[[int], object], factor: float = 1.0) -> None:
        """Runs this rank's part of `count` micro-batches, and leaves the gradients as DDP's last pass would.

        Args:
            run: Runs the forward and backward pass of the micro-batch with this index.
            factor: The gradient of the batch is `factor` x the sum over all ranks' passes / the number of ranks.
        """
        self.accumulate_rows([1] * count, [1] * count, lambda index, _: run(index), factor)

    def accumulate_rows(
        self,
        num_rows: Sequence[int],
        row_sizes: Sequence[int],
        run: Callable[[int, range], object],
        factor: float,
    ) -> None:
        """Works like `accumulate`, for micro-batches that may be cut or differ in size.

        Args:
            num_rows: The rows of each micro-batch. One that must stay whole counts as one row.
            row_sizes: The size of a row of each micro-batch, with its padding. Both lists need positive entries. If the
                sizes may differ between the ranks, call `note_sizes` and `have_same_batches`.
            run: Runs the passes for some rows of the micro-batch with this index.
        """
        if not self.is_repeated_everywhere:
            self._accumulate(num_rows, row_sizes, run, factor)
            return
        num_ranks = self.ranks.size

        def run_copy(copy_index: int, _: range) -> None:
            index = copy_index // num_ranks
            run(index, range(num_rows[index]))

        # The ranks take turns, so each gets one copy of every micro-batch.
        copies = [1] * (len(num_rows) * num_ranks)
        self._accumulate(copies, copies, run_copy, factor / num_ranks)

    def note_sizes(self, sizes: Sequence[int]) -> None:
        """Records the sizes of a step's micro-batches, for `have_same_batches` or `close` to compare between ranks."""
        self._checksum_of_sizes = zlib.crc32(repr(sizes).encode(), self._checksum_of_sizes)
        if len(self._first_sizes) < _NUM_FIRST_SIZES:
            self._first_sizes += sizes

    def have_same_batches(self, description: str) -> bool:
        """Returns whether all ranks have the same noted sizes and the same description of a micro-batch.

        It is collective, and tells the user if they differ. It also starts a new checksum of the sizes, and tells
        `auto` whether the first micro-batches are uneven, unless the ranks have ever differed.
        """
        own_summary = description, self._checksum_of_sizes
        self._checksum_of_sizes = 0
        summaries = self.worker.coordinator.meet("the comparison of batches", own_summary)
        are_same = len(set(summaries)) == 1
        if not are_same:
            self._note_different_batches()
        # All ranks must give `auto` the same facts, so only compared sizes count.
        if self._automatic is not None and self._first_sizes and not self._have_batches_differed:
            is_uneven = max(self._first_sizes) > _UNEVEN_RATIO * min(self._first_sizes)
            self._automatic.describe(has_uneven_steps=is_uneven)
        return are_same

    def _note_different_batches(self) -> None:
        self._have_batches_differed = True
        self.note_difference(
            "each host draws its own batches, because the loaders have other workers or an unseeded generator"
        )

    def close(self) -> None:
        """Compares the sizes that have been noted since the last comparison, and then closes as the base class does."""
        reports = self.worker.coordinator.meet("close()", (self.shares.num_steps, self._checksum_of_sizes))
        num_steps, checksums = zip(*reports, strict=True)
        # Ranks that have stopped at different steps have different checksums even if their batches were the same.
        if len(set(num_steps)) == 1 and len(set(checksums)) > 1:
            self._note_different_batches()
        super().close()

    def count_rows(self, batch_size: int) -> None:
        """Sets the rows of a typical batch, when the trainer begins or ceases to cut its micro-batches.

        That changes what a row is, so the totals of the earlier rows are reset.
        """
        self.shares.change_unit(batch_size)
        self.batch_size = batch_size
        self._seen_rows = 0
        self._seen_size = 0
        self._size_with_waiting = 0.0

    def repeat_everywhere(self) -> None:
        """Makes every rank compute all micro-batches from now on, so that its model's buffers are one machine's."""
        self.is_repeated_everywhere = True

    def note_idle_ranks(self, cause: str, remedy: str) -> None:
        """Warns that a step has too few micro-batches for all ranks."""
        num_useful = 1 if self.is_repeated_everywhere else self.batch_size
        if has_agent() and client().is_attached:
            remedy += ". For DDP's larger batch instead, add --ddp to the options of pushreduce run"
        self._say(
            f"warning: only {num_useful} of the {self.ranks.size} processes can do useful work, because {cause}. "
            f"To use all, {remedy}"
        )

    def _accumulate(
        self,
        num_rows: Sequence[int],
        row_sizes: Sequence[int],
        run: Callable[[int, range], object],
        factor: float,
    ) -> None:
        """Divides a step's rows, runs and times this rank's passes, and prepares the gradients for the step."""
        worker = self.worker
        total_rows = sum(num_rows)
        if self.communicates or self.is_repeated_everywhere:
            # A minimum as large as the batch gives equal parts.
            self._num_passes = self._num_passes or total_rows
            self.set_least_rows(total_rows, self._num_passes)
        else:
            self.set_least_rows(self._least_rows)
        counts = self.divide(total_rows)
        num_own = counts[self.ranks.rank]
        assignment = Assignment(num_rows, counts)
        if not (self.communicates or self._have_batches_differed):
            assignment.balance(row_sizes)
        own_rows = assignment.rows_of(self.ranks.rank)
        work = self._count_work(own_rows, num_rows, row_sizes)
        self._count_imbalance(total_rows * assignment.largest_mean_size(row_sizes))
        timed = self.clock.computing(lambda seconds: self.shares.add_times(work, seconds, 0.0))
        with worker.no_sync(), self._watching_calls(are_equal=len(set(counts)) == 1), timed:
            for index, rows in own_rows.items():
                run(index, rows)
        if self._automatic is not None:
            self._automatic.before_update(worker)
        if num_own:
            self._used = [each for each in worker.parameters if each.grad is not None]
        elif worker.early_average is not None:
            # After an overflow, `.grad` may still hold the ranks' last mean gradient, because no step has used it.
            worker.early_average.before_accumulating()
        if not self.communicates:
            self.shares.end_step()  # This may start an exchange of the ranks' speeds.
        self._scale_gradients(counts, factor)
        worker.average_gradients()
        self._ensure_gradients()

    def _scale_gradients(self, counts: Sequence[int], factor: float) -> None:
        """Scales the sum over this rank's passes, and records the samples and shares for `take_step`.

        Args:
            counts: Each rank's rows of the step.
            factor: See `accumulate`.
        """
        worker = self.worker
        num_ranks = self.ranks.size
        total_rows = sum(counts)
        num_own = counts[self.ranks.rank]
        if worker.algorithm.holds_shared_weights:  # The plain mean of the ranks' gradients is the right one.
            self._num_samples = max(total_rows // num_ranks, 1)
            self._shares_of_step = [1 / num_ranks] * num_ranks
        else:  # This rank's gradient must by itself be an estimate of the whole batch's.
            self._num_samples = num_own
            self._shares_of_step = [each / total_rows for each in counts]
            factor *= total_rows / (num_ranks * num_own or 1)
        if factor != 1.0 and worker.gradients:
            torch_private.foreach_mul_(worker.gradients, factor)

    def _ensure_gradients(self) -> None:
        """Gives this rank gradients of zero if it has none, unless the ranks have averaged theirs already."""
        worker = self.worker
        is_averaged = worker.early_average is not None and worker.early_average.is_averaged
        # Clipping and loss scaling must run on all ranks or on none, and skip a rank without gradients.
        if not (is_averaged or worker.gradients):
            for each in self._used or worker.parameters:
                each.grad = torch.zeros_like(each) if each.requires_grad else None

    def _count_work(
        self, own_rows: dict[int, range], num_rows: Sequence[int], row_sizes: Sequence[int]
    ) -> float:
        """Adds a step to `_seen_rows` and `_seen_size`, and returns this rank's work in that step.

        The work is the total size of its rows, divided by the mean size of all `_seen_rows`. A row of twice the mean
        size thus counts as two, so that long rows do not make a rank look slow.

        Args:
            own_rows: This rank's rows, by the index of their micro-batch.
        """
        self._seen_rows += sum(num_rows)
        self._seen_size += sum(map(mul, num_rows, row_sizes))
        own_size = sum(len(rows) * row_sizes[index] for index, rows in own_rows.items())
        return own_size * self._seen_rows / self._seen_size

    def _count_imbalance(self, size_of_step: float) -> None:
        """Adds a step to `_size_with_waiting`, and tells `auto` how much uneven rows slow the job down."""
        self._size_with_waiting += size_of_step
        if self._automatic is not None:
            self._automatic.describe(imbalance=self._size_with_waiting / self._seen_size)

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes the step that `accumulate` or `accumulate_rows` has prepared. It ignores `num_samples`."""
        count = self._num_samples if is_usable else 0
        early = self.worker.early_average
        # With a divisor, all-reduce SGD sends the gradients without first comparing the ranks' batch sizes.
        averages_in_step = early is not None and not early.averages_early
        self.step(count, self._shares_of_step, loss_divisor=count if averages_in_step else None)

    @contextmanager
    def _watching_calls(self, *, are_equal: bool) -> Iterator[None]:
        """Returns a context for a step's passes, in which a collective call sets `communicates`.

        That keeps the parts of all later steps equal. Unless this step's parts `are_equal` too, the call raises
        UsageError, because the ranks would make different numbers of calls. The user is told when the flag turns true.
        """
        coordinator = self.worker.coordinator
        did_communicate = self.communicates
        original_hook = coordinator.before_call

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
            self.announce_equal_parts()
