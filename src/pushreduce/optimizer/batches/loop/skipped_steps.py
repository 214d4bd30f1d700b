"""Makes a rank take the steps that its script has skipped while those of the other ranks have not.

It repairs the weights by stepping in the script's place, and the schedulers by advancing them as often as the other
ranks have. A `schedule` holds those numbers of steps, by the schedulers' names.

`LoopEvents` counts this rank's batches and steps, which give its place in the loop. Its `tell` sends an
event with that place, and its `hear` waits until the other ranks have got as far, or one is in a missed step.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch

from pushreduce import torch_private
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.worker.coordinator import without_autograd
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.optimizer.batches.loop.loop_events import Event, LoopEvents
from pushreduce.optimizer.batches.loop.passes import DividedBackwardPasses
from pushreduce.optimizer.batches.schedulers import advance_to, counts_calls, position_of, schedulers_of
from pushreduce.optimizer.guards.worker import GuardedWorker

_NUM_RECENT_STEPS = 3
"""The number of recent steps that show how many batches the script usually accumulates."""
_NUM_WATCHED_STEPS = 16
"""The number of recent steps among which the skipped ones are counted."""
_MAX_SKIPPED_SHARE = 0.75
"""The share of the watched steps that a script may skip. More show that a rank has ceased to train."""
_MAX_SKIPS_OF_NEW_SIZES = 8
"""The number of skipped parts, all of sizes that the rank has never trained on, that show a test of a batch's size."""
_OUT_OF_PHASE = [False, True] * 5
"""The pattern of rejected steps that shows that the ranks accumulate gradients out of phase.

If one rank steps after the even batches and another after the odd ones, each seems to reject every second step.
"""


class Announcement(NamedTuple):
    """What a rank tells the others when it takes a step."""

    num_samples: int
    """The samples that the rank's gradients stand for, or 0 if it has no usable gradients."""
    num_rows: int
    num_passes: int
    clipping_limit: float | None
    """The norm to which the script wants this step to clip the ranks' common gradient, if any."""
    is_coupled: bool
    """Whether the rank's gradients also come from the other ranks' losses, as under SyncBatchNorm."""
    num_requests: int
    """How often the rank has asked its current iterator for a batch."""
    checksum: str
    """The checksum of the rank's last batch."""


class SkippedSteps:
    """The repair of a rank's weights and schedulers after a `continue` in its loop.

    Suppose that only rank 1 finds a loss that is not finite, and skips its step:

    1. Rank 0 announces its step, in which it needs rank 1.
    2. Rank 1's script asks for the next batch. `leave_batch` sees that a step was due, and calls `catch_up`.
    3. `catch_up` finds rank 0's announcement, and calls `optimizer.step()` in place of the script.
    4. `catch_up` asks the other ranks again, and advances the schedulers to the positions in rank 0's answer.

    If all ranks skip a step, none announces it, and nothing is repaired. If the script rejects a step after the
    backward pass, this rank's gradients do not count.

    Args:
        optimizer: The script's optimizer. Its `step` finds the others' announcement in `missed`.
    """

    def __init__(
        self,
        worker: GuardedWorker,
        optimizer: torch.optim.Optimizer,
        events: LoopEvents,
        passes: DividedBackwardPasses,
    ) -> None:
        self._worker = worker
        self._optimizer = optimizer
        self._events = events
        self._passes = passes
        self.missed: Announcement | None = None
        """Another rank's announcement of the step that is being repaired, or None outside a repair."""
        self.num_taken = 0
        """The number of steps by which the script's own count lags, because they were taken in its place."""
        self._num_repaired = 0
        """The number of all steps that have been taken in the script's place."""
        self._num_waited = 0
        """The number of steps in which this rank has waited in a collective call from inside its loop."""
        self._were_skipped: deque[bool] = deque(maxlen=_NUM_WATCHED_STEPS)
        """Whether each of the recent steps was repaired."""
        self._trained_sizes: set[int] = set()
        """The rows of the parts after which the script has taken a step."""
        self._skips_by_new_size: Counter[int] = Counter()
        """How often the script has skipped a step after a part of each other size."""
        self.may_be_behind = False
        """Whether steps have been taken since the ranks have last compared them at the end of an iteration."""
        self.schedulers: dict[str, Any] = {}
        """The schedulers to repair, under names that are the same on all ranks."""
        self._batches_at_step = 0
        """The value of `LoopEvents.num_batches` at the last step."""
        self._batches_by_step = deque([0], _NUM_RECENT_STEPS)
        """The number of batches that the script has accumulated for each of its recent steps.

        The initial 0 makes `leave_batch` ask after every batch without a step, for the first three steps.
        """
        self._were_rejected: deque[bool] = deque(maxlen=len(_OUT_OF_PHASE))
        """Whether each of the recent steps was rejected."""

    def count_step(self) -> None:
        """Records a step of the script or a repaired one.

        A skip for a part's content, such as missing labels or a loss that is not finite, drops only samples that one
        machine would not learn from either. A skip for its size drops samples that one machine would train on.

        Raises:
            UsageError: If the script never trains on parts of some sizes, or skips most of its steps.
        """
        self.may_be_behind = True
        size = self._passes.local_batch.num_rows
        if self.missed is not None:
            self.num_taken += 1
            self._num_repaired += 1
            if size not in self._trained_sizes:
                self._skips_by_new_size[size] += 1
        else:
            self._trained_sizes.add(size)
            del self._skips_by_new_size[size]
            self._were_rejected.append(False)
            self._batches_by_step.append(self._events.num_batches - self._batches_at_step)
            self._batches_at_step = self._events.num_batches
        self._were_skipped.append(self.missed is not None)
        skips_most = sum(self._were_skipped) > _MAX_SKIPPED_SHARE * _NUM_WATCHED_STEPS
        if skips_most or self._skips_by_new_size.total() >= _MAX_SKIPS_OF_NEW_SIZES:
            what = "most of its batches" if skips_most else f"every batch of size {size}"
            raise UsageError(
                f"rank {self._worker.coordinator.communicator.rank} skips {what}, so their samples would be lost: "
                "remove any test of a batch's size, because a rank gets only a part, and pass drop_last=True. If they "
                "have no labels, call backward() and step() for them too"
            )

    def leave_batch(self) -> None:
        """Counts a training script's request for its next batch, and catches up if it may have skipped a step."""
        batches_since_step = self._events.num_batches - self._batches_at_step
        # The script has run a backward pass on the batch that it leaves.
        has_pass = self._events.num_passes > 0
        self._events.count_batches(1)
        if not batches_since_step:
            # The script has stepped on this batch, and has had the chance to advance its schedulers.
            self.note_schedule()
        # Asking makes a rank wait for the others, so it does not ask while it accumulates as usual. It asks
        # after a batch without a backward pass, or once it has used as many batches as the shortest recent step.
        elif not has_pass or batches_since_step >= min(self._batches_by_step):
            self.catch_up(has_rejected=has_pass)

    def catch_up(self, *, has_ended: bool = False, has_rejected: bool = False) -> None:
        """Asks the other ranks whether they have taken steps since this one's last, and takes those too.

        Args:
            has_ended: Whether the script has left its iteration.
            has_rejected: Whether the script has run a backward pass on the last batch, and has not stepped.
        """
        events = self._events
        steps_at_start = events.num_steps
        while True:
            events.has_ended = has_ended
            place = events.tell(Event.NEXT_BATCH)
            events.hear(place)
            if events.num_steps > steps_at_start:
                # The others have advanced their schedulers after the repaired step, and this script has not.
                self._follow_schedules(events.schedules_of_others())
            if (missed := events.missed_step(place)) is None:
                break
            self._take_missed_step(Announcement(*missed), has_rejected=has_rejected)
            # Inside an iteration, the place already counts the batch that follows the step.
            self._batches_at_step = place.num_batches if has_ended else place.num_batches - 1
        if has_ended:
            self.may_be_behind = False

    def _take_missed_step(self, missed: Announcement, *, has_rejected: bool) -> None:
        """Calls the optimizer's `step` in place of the script, with this rank's gradients if they are usable.

        Raises:
            CoordinationError: If the ranks seem to take their steps after different batches.
        """
        self._were_rejected.append(has_rejected)
        if list(self._were_rejected) == _OUT_OF_PHASE:
            raise CoordinationError(
                "the ranks call step() after different batches, probably since one has skipped a batch: count the "
                "batches that a step accumulates with enumerate(loader)"
            )
        passes = self._passes
        with without_autograd():
            # Unless they are rejected or not finite, the gradients that earlier batches of this step have accumulated
            # still count, as they would on one machine.
            if has_rejected or not self._worker.algorithm.updater.gradients_are_finite():
                passes.clear()  # Without passes, this rank contributes nothing to the step.
            elif passes.loss_scale != 1.0 and self._worker.gradients:
                # This step bypasses the script's `GradScaler`, which would have unscaled the gradients.
                torch_private.foreach_div_(self._worker.gradients, passes.loss_scale)
            self._worker.clipping_limit = missed.clipping_limit
            self.missed = missed
            self._optimizer.step()
            self.missed = None
            self._optimizer.zero_grad()

    def level_after_drain(self, *, is_in_loop: bool) -> int:
        """Advances this rank's counts and schedulers to those of the furthest rank. It is collective.

        A rank that waits in a collective call takes part in the others' steps, but its loop does not count them.
        Such a wait ends when all ranks drain the algorithm's messages in flight.

        The waiting rank loses its part of those batches. That is accepted once for each step that another rank has
        skipped, which has made that rank's count lag. Both parts together are at most the batch that one machine
        would have skipped.

        Args:
            is_in_loop: Whether the script has made the call from inside an iteration.

        Returns:
            The number of batches by which the others have got ahead in such steps.

        Raises:
            CoordinationError: On all ranks, if a rank has waited for more steps than skips explain.
        """
        events = self._events
        num_trained = events.num_steps - self._num_waited if is_in_loop else None
        progress = events.num_batches, events.num_steps, events.schedule, self._num_repaired, num_trained
        progress_by_rank = self._worker.coordinator.communicator.allgather(progress)
        batches_by_rank, steps_by_rank, schedules, repaired_by_rank, trained_by_rank = zip(
            *progress_by_rank, strict=True
        )
        num_batches = max(batches_by_rank)
        num_steps = max(steps_by_rank)
        for rank, num_trained in enumerate(trained_by_rank):
            if num_trained is not None and num_steps - num_trained > max(repaired_by_rank):
                raise CoordinationError(
                    f"rank {rank} has waited in a collective call while the others trained, so its part of those "
                    "batches is lost: make such calls after the same batch on all ranks, counted with enumerate(loader)"
                )
        if num_steps == events.num_steps:
            return 0
        if is_in_loop:
            self._num_waited += num_steps - events.num_steps
        num_missed_batches: int = num_batches - events.num_batches
        self._follow_schedules(list(schedules))
        events.num_steps = num_steps
        events.count_batches(num_missed_batches)
        self._batches_at_step = num_batches
        return num_missed_batches

    def add_schedulers(self, schedulers: Iterable[object]) -> None:
        """Registers schedulers for repair. They are named by index, so all ranks must pass them in the same order."""
        # `counts_calls` leaves out None and `ReduceLROnPlateau`, whose rate follows a metric.
        for scheduler in filter(counts_calls, schedulers):
            self.schedulers[str(len(self.schedulers))] = scheduler

    def find_schedulers(self) -> None:
        """Searches for the optimizer's schedulers, for a script that has passed none to `prepare`."""
        # A scheduler may belong to the script's optimizer, to the one inside it, or to any that one combines.
        wrapped = self._worker.optimizer
        self.schedulers = schedulers_of([self._optimizer, wrapped, *parts_of(wrapped)])

    def note_schedule(self) -> None:
        """Records the schedulers' positions, which the following events carry to the other ranks."""
        self._events.schedule = {name: position_of(scheduler) for name, scheduler in self.schedulers.items()}

    def _follow_schedules(self, schedules: list[dict[str, int]]) -> None:
        """Advances each scheduler to the furthest position that it has in any of the ranks' schedules."""
        for name, scheduler in self.schedulers.items():
            advance_to(scheduler, max((schedule.get(name, 0) for schedule in schedules), default=0))
