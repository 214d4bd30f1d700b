"""Divided batches for a trainer whose ranks all have the micro-batches of each step.

A whole micro-batch keeps the meaning of any loss. A trainer that knows its loss may cut them by rows instead.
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


class DividedMicroBatches(DividedScript):
    """A source that divides the micro-batches of each step among the ranks.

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
        # The ranks' running statistics are averaged with equal weights, so none may be outdated.
        self._least = 1 if has_batch_statistics(worker.model) else 0
        self.communicates: bool | None = None
        """Whether the passes make collective calls, so that all ranks need equal parts. It is None at first."""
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
        """The rows of all ranks in all steps so far."""
        self._seen_size = 0
        """The total size of the `_seen_rows`, for example in tokens."""
        self._paid_size = 0.0
        """The size that the `_seen_rows` would have if all rows of a step were as long as those of its busiest rank."""
        self._checksum_of_sizes = 0
        """A checksum of the sizes of all micro-batches since the ranks last compared them."""
        self._have_batches_differed = False
        self._first_sizes: list[int] = []

    def accumulate(self, count: int, run: Callable[[int], object], factor: float = 1.0) -> None:
        """Runs this rank's part of `count` micro-batches, and leaves the gradients as DDP's last pass would.

        Args:
            run: Runs the forward and backward pass of the micro-batch with this index.
            factor: The gradient of the batch is this multiple of the sum over all passes, over the number of ranks.
        """
        self.accumulate_rows([1] * count, [1] * count, lambda number, _: run(number), factor)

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
            row_sizes: The size of a row of each micro-batch, with its padding. Both lists must be positive. If the
                sizes may differ between the ranks, call `note_sizes` and `have_same_batches`.
            run: Runs the passes for some rows of the micro-batch with this index.
        """
        if not self.is_repeated_everywhere:
            self._accumulate(num_rows, row_sizes, run, factor)
            return
        size = self.ranks.size

        def run_copy(index: int, _: range) -> None:
            number = index // size
            run(number, range(num_rows[number]))

        # The ranks take turns, so each gets one copy of every micro-batch.
        copies = [1] * (len(num_rows) * size)
        self._accumulate(copies, copies, run_copy, factor / size)

    def note_sizes(self, sizes: Sequence[int]) -> None:
        """Adds the sizes of a step's micro-batches to the next comparison, or to that in `close`."""
        self._checksum_of_sizes = zlib.crc32(repr(sizes).encode(), self._checksum_of_sizes)
        if len(self._first_sizes) < _NUM_FIRST_SIZES:
            self._first_sizes += sizes

    def have_same_batches(self, description: str) -> bool:
        """Returns whether all ranks have the same noted sizes and the same description of a micro-batch.

        It is collective, and tells the user if they differ.
        """
        own = description, self._checksum_of_sizes
        self._checksum_of_sizes = 0
        told = self.worker.coordinator.meet("the comparison of batches", own)
        are_same = len(set(told)) == 1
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
        """Compares the sizes that have been noted since the last comparison, and closes the source."""
        told = self.worker.coordinator.meet("close()", (self.shares.num_steps, self._checksum_of_sizes))
        num_steps, checksums = zip(*told, strict=True)
        if len(set(num_steps)) == 1 and len(set(checksums)) > 1:
            self._note_different_batches()
        super().close()

    def count_rows(self, batch_size: int) -> None:
        """Changes the size of a typical batch, when the trainer begins or ceases to cut by rows."""
        self.shares.change_unit(batch_size)
        self.batch_size = batch_size
        self._seen_rows = 0
        self._seen_size = 0
        self._paid_size = 0.0

    def repeat_everywhere(self) -> None:
        """Makes every rank compute all micro-batches from now on, so that each has one machine's buffers."""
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
        count = sum(num_rows)
        if self.communicates or self.is_repeated_everywhere:
            self._num_passes = self._num_passes or count
            self.set_least_rows(count, self._num_passes)
        else:
            self.set_least_rows(self._least)
        counts = self.divide(count)
        num_own = counts[self.ranks.rank]
        assignment = Assignment(num_rows, counts)
        if not (self.communicates or self._have_batches_differed):
            assignment.balance(row_sizes)
        own = assignment.rows_of(self.ranks.rank)
        work = self._count_work(own, num_rows, row_sizes)
        self._count_imbalance(count * assignment.largest_mean_size(row_sizes))
        timed = self.clock.computing(lambda seconds: self.shares.add_times(work, seconds, 0.0))
        with worker.no_sync(), self._watching_calls(are_equal=len(set(counts)) == 1), timed:
            for number, rows in own.items():
                run(number, rows)
        if self._automatic is not None:
            self._automatic.before_update(worker)
        if num_own:
            self._used = [each for each in worker.parameters if each.grad is not None]
        elif worker.early_average is not None:
            worker.early_average.before_accumulating()  # After an overflow, no step has used the last mean.
        if not self.communicates:
            self.shares.end_step()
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
        size = self.ranks.size
        count = sum(counts)
        num_own = counts[self.ranks.rank]
        if worker.algorithm.holds_shared_weights:  # The plain mean of the ranks' gradients is the right one.
            self._num_samples = max(count // size, 1)
            self._shares_of_step = [1 / size] * size
        else:  # This rank's gradient must by itself be an estimate of the whole batch's.
            self._num_samples = num_own
            self._shares_of_step = [each / count for each in counts]
            factor *= count / (size * num_own or 1)
        if factor != 1.0 and worker.gradients:
            torch_private.foreach_mul_(worker.gradients, factor)

    def _ensure_gradients(self) -> None:
        """Gives this rank gradients of zero if it has none."""
        worker = self.worker
        is_averaged = worker.early_average is not None and worker.early_average.is_averaged
        # Clipping and loss scaling must run on all ranks or on none, and skip a rank without gradients.
        if not (is_averaged or worker.gradients):
            for each in self._used or worker.parameters:
                each.grad = torch.zeros_like(each) if each.requires_grad else None

    def _count_work(self, own: dict[int, range], num_rows: Sequence[int], row_sizes: Sequence[int]) -> float:
        """Returns this rank's work in rows of the job's mean size, so that long rows do not make it look slow."""
        self._seen_rows += sum(num_rows)
        self._seen_size += sum(map(mul, num_rows, row_sizes))
        own_size = sum(len(rows) * row_sizes[number] for number, rows in own.items())
        return own_size * self._seen_rows / self._seen_size

    def _count_imbalance(self, paid_size: float) -> None:
        """Adds a step to `_paid_size`, and tells `auto` how much rows of uneven length slow the job down."""
        self._paid_size += paid_size
        if self._automatic is not None:
            self._automatic.describe(imbalance=self._paid_size / self._seen_size)

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        count = self._num_samples if is_usable else 0
        early = self.worker.early_average
        # With a divisor, all-reduce SGD sends the gradients without first comparing the ranks' batch sizes.
        averages_in_step = early is not None and not early.averages_early
        self.step(count, self._shares_of_step, loss_divisor=count if averages_in_step else None)

    @contextmanager
    def _watching_calls(self, *, are_equal: bool) -> Iterator[None]:
        """Returns a context for a step's passes, in which a collective call sets `communicates`.

        That keeps the parts of all later steps equal. Unless this step's parts `are_equal` too, the call raises
        UsageError, because the ranks would make different numbers of calls.
        """
        coordinator = self.worker.coordinator
        did_communicate = self.communicates
        check = coordinator.before_call

        def before_call() -> None:
            if not are_equal:
                raise UsageError(
                    f"the loss makes a collective call{call_site()}, but the ranks compute unequal parts of this "
                    "batch: make the call outside the loss, or in every step from the first"
                )
            self.communicates = True
            check()

        self.communicates = bool(did_communicate)
        coordinator.before_call = before_call
        try:
            yield
        finally:
            coordinator.before_call = check
        if self.communicates and not did_communicate:
            self.announce_equal_parts()
