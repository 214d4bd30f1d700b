"""Divides the micro-batches of each step among the ranks, which all have the whole step.

By default, each micro-batch goes to one rank as a whole, which is right for any loss. If a check has shown how the loss
is reduced, a micro-batch may also be split between ranks. Otherwise a whole one counts as a single row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import islice
from operator import mul
from typing import Any

from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.algorithms.worker.coordinator import call_site
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.gradients.assignment import rows_by_rank
from pushreduce.gradients.combiner import Combiner
from pushreduce.gradients.same_batches import NUM_COMPARED_FIRST, SameBatches
from pushreduce.gradients.split_cost import SplitCost, has_room_for_whole, is_whole_step

_UNEVEN_RATIO = 1.5
"""The ratio of the largest to the smallest of the first micro-batches above which they count as uneven."""


class DividedMicroBatches:
    """Divides the micro-batches of each step among the ranks, and has `combiner` combine their gradients.

    In each step, all ranks call one of two methods once. Suppose that a step has 4 micro-batches of 8 samples:

    - For `accumulate`, a row is a whole micro-batch. Two ranks with speeds of 3 : 1 compute 3 of them and 1.
    - For `accumulating`, a row may be a sample. Two ranks with speeds of 7 : 1 compute 28 samples and 4, so one
      micro-batch is split.

    The local batches follow the ranks' speeds, unless the passes make collective calls (`communicates`) or the trainer
    has called `repeat_everywhere`. Both last for the rest of the job.
    """

    def __init__(self, combiner: Combiner, batch_size: int) -> None:
        self.combiner = combiner
        self.model = combiner.model
        self.coordinator = combiner.coordinator
        self.ranks = combiner.coordinator.communicator
        self.shares = combiner.shares
        self.notices = combiner.notices
        self.batch_size = batch_size
        """The rows of a typical step, for all ranks together."""
        self.shares.change_unit(batch_size)
        # A rank that computes nothing would miss the updates of BatchNorm's running statistics.
        self.set_least_rows(1 if has_batch_statistics(self.model) else 0)
        self.communicates: bool | None = None
        """Whether the passes make collective calls, so that the ranks need equal local batches. None if unknown."""
        self.is_repeated_everywhere = False
        """Whether every rank computes all micro-batches."""
        self.own_share = 1 / self.ranks.size
        """This rank's fraction of the rows in the present step."""
        self._factor = 1.0
        """The factor on the sum over this rank's passes in the present step. See `accumulate`."""
        self._computed_rows = 0
        """The rows of all ranks together, including copies, in the first step that needs equal local batches."""
        self._seen_rows = 0
        """The rows of all ranks in all steps since the start, or since the last call of `count_rows`."""
        self._seen_size = 0
        """The total size of the `_seen_rows`, for example in tokens."""
        self._split_cost = SplitCost(self.ranks.size)
        self.same_batches = SameBatches(self.coordinator, self.notices)
        """Gives this rank the micro-batches of rank 0, for a trainer whose ranks each draw all of them."""
        combiner.before_closing = self.same_batches.close
        self._had_same_batches = True
        self._first_sizes: list[int] = []
        """The sizes of the job's first micro-batches. The ranks have compared those."""

    def accumulate(self, count: int, run: Callable[[int], object], factor: float = 1.0) -> None:
        """Runs this rank's part of `count` micro-batches, and then combines the ranks' gradients.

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

        It works like `accumulate`, for micro-batches that may be split or differ in size. When the context ends, it
        combines the ranks' gradients.

        Args:
            num_rows: The rows of each micro-batch. One that must stay whole counts as one row.
            row_sizes: The size of a row of each micro-batch, with its padding. Both lists need positive entries. They
                must be the same on all ranks, which `same_batches` ensures.
            steps_next: Whether no code of the script runs between the end of this context and the step. That saves
                the ranks a comparison of what they have done to the gradients.
        """
        combiner = self.combiner
        combiner.begin_step()
        all_rows = None
        if self.is_repeated_everywhere:
            all_rows = dict(enumerate(map(range, num_rows)))
            # Each micro-batch is listed once for each rank, as one row of size 1. The ranks take turns, so each
            # gets one copy of every micro-batch. The smaller factor makes up for the copies.
            num_rows = row_sizes = [1] * (len(num_rows) * self.ranks.size)
            factor /= self.ranks.size
        self._factor = factor
        with self._keeping_books():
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
        timed = combiner.clock.computing(
            partial(self._add_times, work, own_size, is_split=is_split, sets_speed=sets_speed)
        )
        with combiner.accumulating(), self._watching_calls(are_equal=len(set(counts)) == 1), timed:
            yield own_rows if all_rows is None else all_rows
        with self._keeping_books():
            if not self.communicates:
                self.shares.end_step()  # This may start an exchange of the ranks' speeds.
            checksum = self.same_batches.checksum
            self._had_same_batches = combiner.combine(counts, factor, checksum, steps_next=steps_next)

    def _keeping_books(self) -> AbstractContextManager[None]:
        return self.coordinator.stopwatch.keeping_books(self.combiner.device)

    def last_pass(self, weight: float) -> AbstractContextManager[None]:
        """Returns the context of this rank's last pass in `accumulating`, during which the gradients leave.

        Args:
            weight: The factor by which the caller multiplies all gradients afterwards. It must not edit them otherwise.
        """
        return self.combiner.last_pass(weight * self._factor)

    def of_rank_0(
        self, drawn: list[Any], *, begins_epoch: bool, loaded: list[Any] | None = None
    ) -> list[Any]:
        """Returns the micro-batches to use in place of those that this rank has drawn. See `SameBatches.of_rank_0`."""
        if self.combiner.works_alone:
            return drawn
        next_draw = self.same_batches.num_draws + 1
        is_due = begins_epoch or (not self.combiner.compares_batches and next_draw.bit_count() == 1)
        return self.same_batches.of_rank_0(drawn, is_due=is_due, loaded=loaded)

    def take_back_step(self, drawn: list[Any]) -> list[Any] | None:
        """Finds out whether `accumulating` has discarded the step, because the ranks' batches differ. It is collective.

        Returns:
            Rank 0's value of `drawn`, with which the caller must compute the step again, or None if the step is right.
        """
        return None if self._had_same_batches else self.same_batches.replace(drawn)

    def note_sizes(self, sizes: Iterable[int]) -> None:
        """Takes the sizes of a step's micro-batches, and records whether the job's first ones vary much."""
        if room := NUM_COMPARED_FIRST - len(self._first_sizes):
            self._first_sizes += islice(sizes, room)
            is_uneven = max(self._first_sizes) > _UNEVEN_RATIO * min(self._first_sizes)
            self.notices.describe(has_uneven_steps=is_uneven)

    def expect_steps(self, num_steps: float, num_completed: int) -> None:
        """Takes the count of all steps of the job, if that is positive, and of those that are complete.

        Both must be the same on all ranks.
        """
        clock = self.combiner.clock
        clock.num_earlier_steps = num_completed - clock.num_steps
        if num_steps > 0:
            self.notices.describe(num_steps=max(num_steps - clock.num_earlier_steps, 1))

    def set_least_rows(self, least: int, computed_rows: int | None = None) -> None:
        """Changes the rows that every rank computes at least. All ranks call it before the same step.

        Args:
            least: The rows that even the slowest rank gets. A value as large as the batch gives equal local batches.
            computed_rows: The rows that all ranks together compute for a batch, if several compute the same ones.
        """
        self.shares.least = least
        self.notices.describe(batch_size=self.batch_size, least_rows=least, computed_rows=computed_rows)

    def count_rows(self, batch_size: int) -> None:
        """Sets the rows of a typical batch, when the trainer begins or ceases to split its micro-batches.

        That changes what a row is, so the totals of the earlier rows are reset.
        """
        self.shares.change_unit(batch_size)
        self.batch_size = batch_size
        self.notices.describe(batch_size=batch_size)
        self._seen_rows = 0
        self._seen_size = 0
        self._split_cost = SplitCost(self.ranks.size)

    def keep_sizes_equal(self, cause: str) -> None:
        """Gives all ranks equal local batches for the rest of the job, and says so once. `cause` follows "because"."""
        if not self.communicates:
            self.communicates = True
            self.notices.say(
                f"a fast host cannot compute more of each batch than a slow one, because {cause}"
            )

    def repeat_everywhere(self) -> None:
        """Makes every rank compute all micro-batches from now on, so that its model is one machine's."""
        self.is_repeated_everywhere = True
        self.combiner.stop_sending()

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
        if self.combiner.works_alone:
            line += ". Each takes one machine's steps by itself"
        self.notices.say(f"warning: {line}. To use all, {remedy}")

    def note_repeated_first_pass(self, micro_batches_per_epoch: float) -> None:
        """Warns once if epochs are so short that it costs much to compute their first micro-batch on every rank."""
        if micro_batches_per_epoch < 2 * self.ranks.size and not self.is_repeated_everywhere:
            self.notices.say(
                f"warning: every process computes the first of an epoch's {micro_batches_per_epoch} micro-batches, "
                "which costs much of the speed-up. To gain more, use longer epochs or smaller micro-batches"
            )

    def _require_equal_parts(self, total_rows: int) -> None:
        """Gives all ranks equal parts of a step with so many rows."""
        self._computed_rows = self._computed_rows or total_rows
        # A minimum as large as the batch gives equal local batches.
        self.set_least_rows(total_rows, computed_rows=self._computed_rows)

    def _assign(
        self, num_rows: Sequence[int], row_sizes: Sequence[int], *, stays_whole: bool
    ) -> tuple[Sequence[int], dict[int, range]]:
        """Returns each rank's number of rows in a step, and this rank's rows by the index of their micro-batch."""
        if not stays_whole:
            counts = self.combiner.divide(sum(num_rows))
            return counts, self._rows_by_rank(num_rows, counts, row_sizes)[self.ranks.rank]
        sizes = list(map(mul, num_rows, row_sizes, strict=False))
        indices_by_rank = self._rows_by_rank([1] * len(num_rows), self.combiner.divide(len(num_rows)), sizes)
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
        if len(num_rows) < num_ranks and not self.combiner.holds_shared_weights:
            return False
        device = self.combiner.device
        can_stay_whole = max(num_rows) > 1 and has_room_for_whole(device, max(num_ranks / len(num_rows), 1))
        return all(self.coordinator.all_gather_object("the timing of whole micro-batches", can_stay_whole))

    def _add_times(self, work: float, size: int, seconds: float, *, is_split: bool, sets_speed: bool) -> None:
        """Takes the time of this rank's passes, by which the batches are divided and the speed-up is measured."""
        if sets_speed:
            self.shares.add_times(work, seconds, fixed_seconds=0.0)
        self.combiner.clock.count_local_batch(
            work, num_copies=self.ranks.size if self.is_repeated_everywhere else 1
        )
        seconds_if_whole = self._split_cost.seconds_if_whole(seconds, size, is_split=is_split)
        self.combiner.clock.count_passes(seconds, seconds_if_whole)
        if sets_speed and seconds_if_whole:
            self.shares.split_cost = seconds / seconds_if_whole

    def _count_work(self, own_size: int, num_rows: Sequence[int], row_sizes: Sequence[int]) -> float:
        """Adds a step to `_seen_rows` and `_seen_size`, and returns this rank's work in that step.

        The work is `own_size`, the total size of its rows, divided by the mean size of all `_seen_rows`. A row of twice
        the mean size thus counts as two, so that long rows do not make a rank look slow.
        """
        self._seen_rows += sum(num_rows)
        self._seen_size += sum(map(mul, num_rows, row_sizes, strict=False))
        return own_size * self._seen_rows / self._seen_size

    @contextmanager
    def _watching_calls(self, *, are_equal: bool) -> Iterator[None]:
        """Returns a context for a step's passes, in which a collective call sets `communicates`.

        That keeps the parts of all later steps equal, which the user is told once.

        Args:
            are_equal: Whether this step's local batches are equal. If not, a collective call raises UsageError,
                because the ranks would make different numbers of calls.
        """
        coordinator = self.coordinator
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
            self.notices.announce_equal_sizes()
