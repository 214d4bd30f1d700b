"""Makes a rank take the steps that its script has skipped while those of the other ranks have not."""

from __future__ import annotations

import warnings
from collections import deque
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch

from pushreduce import torch_private
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.communication.interface.errors import CoordinationError
from pushreduce.engine.batches.loop.loop_events import Event, LoopEvents
from pushreduce.engine.batches.loop.passes import DividedPasses
from pushreduce.engine.batches.schedulers import advance_to, counts_calls, position_of, schedulers_of
from pushreduce.engine.collectives.coordinator import without_autograd
from pushreduce.engine.guards.worker import GuardedWorker

_NUM_RECENT_STEPS = 3
_NUM_WATCHED_STEPS = 16
_OUT_OF_PHASE = [False, True] * 5
"""A rank that leaves out every second of so many steps, each after a backward pass, counts its batches differently."""


class Announcement(NamedTuple):
    """What a rank tells the others when it takes a step."""

    num_samples: int
    num_rows: int
    num_passes: int
    clipping_limit: float | None
    is_coupled: bool
    num_requests: int
    checksum: str


class SkippedSteps:
    """The repair of a rank's weights and schedulers after a `continue` in its loop.

    Args:
        optimizer: The script's optimizer. Its `step` finds the others' announcement in `missed`.
    """

    def __init__(
        self,
        worker: GuardedWorker,
        optimizer: torch.optim.Optimizer,
        events: LoopEvents,
        passes: DividedPasses,
    ) -> None:
        self._worker = worker
        self._optimizer = optimizer
        self._events = events
        self._passes = passes
        self.missed: Announcement | None = None
        self.num_taken = 0
        self._were_skipped: deque[bool] = deque(maxlen=_NUM_WATCHED_STEPS)
        self.may_be_behind = False
        """Whether steps have been taken since the ranks have last compared them at the end of an iteration."""
        self.schedulers: dict[str, Any] = {}
        self._batches_at_step = 0
        self._batches_by_step = deque([0], _NUM_RECENT_STEPS)
        self._were_rejected: deque[bool] = deque(maxlen=len(_OUT_OF_PHASE))

    def count_step(self) -> None:
        self.may_be_behind = True
        self.num_taken += self.missed is not None
        self._were_skipped.append(self.missed is not None)
        if sum(self._were_skipped) > 0.75 * _NUM_WATCHED_STEPS:
            warnings.warn(
                f"rank {self._worker.coordinator.communicator.rank} skips most of its batches, so their samples are "
                "lost: remove any test of a batch's size, because a rank gets only a part",
                stacklevel=1,
            )
        if self.missed is None:
            self._were_rejected.append(False)
            self._batches_by_step.append(self._events.num_batches - self._batches_at_step)
            self._batches_at_step = self._events.num_batches

    def leave_batch(self) -> None:
        """Runs when a script that is training asks for its next batch."""
        since_step = self._events.num_batches - self._batches_at_step
        has_pass = self._events.num_passes > 0
        self._events.count_batches(1)
        if not since_step:
            self.note_schedule()
        # Asking makes a rank wait for the others, so it does not ask while it accumulates as usual.
        elif not has_pass or since_step >= min(self._batches_by_step):
            self.catch_up(has_rejected=has_pass)

    def catch_up(self, *, has_ended: bool = False, has_rejected: bool = False) -> None:
        """Asks the other ranks whether they have taken steps since this one's last, and takes those too.

        Args:
            has_ended: Whether the script has left its iteration.
            has_rejected: Whether the script has seen the gradients of the last batch, and has not stepped.
        """
        events = self._events
        num_steps = events.num_steps
        while True:
            events.has_ended = has_ended
            place = events.tell(Event.NEXT_BATCH)
            events.hear(place)
            if events.num_steps > num_steps:
                self._follow_schedules(events.schedules_of_others())
            if (missed := events.missed_step(place)) is None:
                break
            self._take_missed_step(Announcement(*missed), has_rejected=has_rejected)
            self._batches_at_step = place.num_batches - (not has_ended)
        self.may_be_behind &= not has_ended

    def _take_missed_step(self, missed: Announcement, *, has_rejected: bool) -> None:
        self._were_rejected.append(has_rejected)
        if list(self._were_rejected) == _OUT_OF_PHASE:
            raise CoordinationError(
                "the ranks call step() after different batches, probably since one has skipped a batch: count the "
                "batches that a step accumulates with enumerate(loader)"
            )
        passes = self._passes
        with without_autograd():
            # The earlier batches of the step still count, as they would on one machine.
            if has_rejected or not self._worker.algorithm.updater.gradients_are_finite():
                passes.clear()
            elif passes.loss_scale != 1.0 and self._worker.gradients:
                torch_private.foreach_div_(self._worker.gradients, passes.loss_scale)
            self._worker.clipping_limit = missed.clipping_limit
            self.missed = missed
            self._optimizer.step()
            self.missed = None
            self._optimizer.zero_grad()

    def level_after_drain(self) -> int:
        """Counts the steps that this rank has served inside a call, and returns their batches. It is collective."""
        events = self._events
        own = events.num_batches, events.num_steps, events.schedule
        *counts, schedules = zip(*self._worker.coordinator.communicator.allgather(own), strict=True)
        num_batches, num_steps = map(max, counts)
        if num_steps == events.num_steps:
            return 0
        num_passed: int = num_batches - events.num_batches
        self._follow_schedules(list(schedules))
        events.num_steps = num_steps
        events.count_batches(num_passed)
        self._batches_at_step = num_batches
        return num_passed

    def add_schedulers(self, schedulers: Iterable[object]) -> None:
        """Makes schedulers make up for the steps that the script skips. All ranks pass them in the same order."""
        for each in filter(counts_calls, schedulers):
            self.schedulers[str(len(self.schedulers))] = each

    def find_schedulers(self) -> None:
        wrapped = self._worker.optimizer
        self.schedulers = schedulers_of([self._optimizer, wrapped, *parts_of(wrapped)])

    def note_schedule(self) -> None:
        self._events.schedule = {name: position_of(each) for name, each in self.schedulers.items()}

    def _follow_schedules(self, schedules: list[dict[str, int]]) -> None:
        for name, scheduler in self.schedulers.items():
            advance_to(scheduler, max((each.get(name, 0) for each in schedules), default=0))
