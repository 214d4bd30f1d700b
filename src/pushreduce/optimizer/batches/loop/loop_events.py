"""Tells the other ranks what a script's loop does with each batch.

The ranks run the same loop on different local batches, so one may skip a backward pass or a step, and a collective call
would then wait for ever. Instead, each rank sends its events to all others, labelled with their places in the loop. A
rank that needs an answer reads each other rank's events until the sender has reached the same place or has passed it.

An event's `schedule` says how often each of the sender's learning-rate schedulers has stepped.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum
from typing import Any, NamedTuple

from pushreduce.algorithms.base.progress import Timed
from pushreduce.algorithms.worker.direct import DirectMessages
from pushreduce.communication.runtime.health import shutdown
from pushreduce.optimizer.guards.worker import GuardedWorker


class Event(IntEnum):
    """What a rank is about to do. Between two backward passes, the events come in this order."""

    CALL = 0
    """The rank enters a collective call."""
    NEXT_BATCH = 1
    """The rank moves on from a batch, and asks whether it has missed a step."""
    ITERATION = 2
    """The rank begins an iteration over a loader."""
    CLIPPING = 3
    """The rank needs the mean of the passes so far. The event's value is the scale of its loss."""
    BACKWARD = 4
    """The rank runs a backward pass. The event's value is a `Divisors`, which says what the loss is a mean over."""
    STEP = 5
    """The rank takes a step. The event's value is its `Announcement`."""


class LoopPosition(NamedTuple):
    """The place of an event in the loop. Places compare in the order in which a rank gets to them.

    They compare as tuples, so an earlier field takes priority. The counts are those of `LoopEvents`.
    """

    num_calls: int
    num_iterations: int = 0
    has_ended: bool = False
    """Whether the rank has left its iteration. That sorts after all batches of the iteration."""
    num_batches: int = 0
    num_steps: int = 0
    is_step: bool = False
    """Whether the event is a step. That sorts after all passes, of which the ranks may make different numbers."""
    num_passes: int = 0
    event: int = int(Event.CALL)


class _Message(NamedTuple):
    """An event of another rank, with the positions of that rank's schedulers."""

    place: LoopPosition
    value: Any
    schedule: dict[str, int]


class LoopEvents:
    """One rank's place in the loop, and the events of the others. The constructor is collective.

    A rank calls `tell` for each event, and then `hear` if it needs the others' values. It has an inbox for each other
    rank, from which it drops the events that it has passed. The first remaining event is that rank's answer:

    - There is none: the rank has not got here yet, so `hear` waits.
    - It is at the same place: the rank does the same, and `hear` returns its value.
    - It is at a later place: the rank has skipped this event, and `hear` leaves it out.
    - It is at an earlier place: it is a step that this rank has yet to take, and `missed_step` returns its value.
    """

    def __init__(self, worker: GuardedWorker) -> None:
        self._worker = worker
        self._ranks = ranks = worker.coordinator.communicator
        self._topic = f"loop.{worker.algorithm.number}"
        self._direct: DirectMessages | None = worker.coordinator.open_direct() if ranks.size > 1 else None
        """The channel for messages to the other ranks, or None if there are none."""
        self._inboxes = {rank: deque[_Message]() for rank in range(ranks.size) if rank != ranks.rank}
        self._num_calls = 0
        self.num_batches = 0
        self.num_steps = 0
        self.num_passes = 0
        """The backward passes since the last batch or step."""
        self._num_iterations = 0
        self.has_ended = False
        """Whether the script has left its iteration, and has not trained or made a call since."""
        self.schedule: dict[str, int] = {}
        """The positions of this rank's schedulers after its last step, which go with every event."""

    def tell(self, event: Event, value: Any = None) -> LoopPosition:
        """Sends an event without waiting, and returns its place."""
        is_step = event is Event.STEP
        if event in (Event.BACKWARD, Event.STEP):  # A script may train on after it has left its iteration.
            self.has_ended = False
        place = LoopPosition(
            num_calls=self._num_calls,
            num_iterations=self._num_iterations,
            has_ended=self.has_ended,
            num_batches=self.num_batches,
            num_steps=self.num_steps,
            is_step=is_step,
            # Ranks that have made different numbers of backward passes must still synchronise at a step and at the end.
            num_passes=0 if is_step or self.has_ended else self.num_passes,
            event=int(event),
        )
        self._send(place, value)
        return place

    def tell_of_call(self) -> None:
        """Releases the ranks that wait for this one, which enters a collective call instead."""
        self._num_calls += 1
        self.has_ended = False
        # This place sorts after all events before the call, and before all that follow it.
        self._send(LoopPosition(self._num_calls), None)

    def count_batches(self, count: int) -> None:
        """Advances this rank's place by `count` batches."""
        self.num_batches += count
        self.num_passes = 0

    def count_iteration(self) -> None:
        """Records that all ranks have begun an iteration."""
        self._num_iterations += 1
        self.has_ended = False
        self.num_passes = 0

    def hear(self, place: LoopPosition) -> dict[int, Any]:
        """Waits for the other ranks, and returns the values of those that have an event at this place, by rank.

        The wait ends early if this rank turns out to have missed a step, or if a rank is exiting.
        """
        algorithm = self._worker.algorithm
        # The wait is counted as blocked time, so that it does not make this rank look slow. Meanwhile, the
        # rank does any work of the algorithm that another rank needs from it in order to get here.
        blocked = Timed(algorithm.stats, "blocked_seconds", self._ranks.clock, algorithm.device_timer)
        with self._worker.keeping_books(), blocked:
            self._worker.coordinator.wait_assisting(lambda: self._is_answered(place))
        return {
            rank: message.value for rank, message in self._next_messages().items() if message.place == place
        }

    def is_answered_within(self, place: LoopPosition, seconds: float) -> bool:
        """Waits at most so many seconds for the answers to an event, and returns whether they have come."""
        return self._ranks.wait_until(lambda: self._is_answered(place), seconds)

    def _is_answered(self, place: LoopPosition) -> bool:
        """Returns whether a wait can end: all ranks have answered, this one has missed a step, or one is exiting."""
        self._read_up_to(place)
        return (
            all(self._inboxes.values()) or self.missed_step(place) is not None or shutdown.has_exiting_rank()
        )

    def missed_step(self, place: LoopPosition) -> Any:
        """Returns the value of a step before `place` that another rank has taken without this one, or None.

        `place` must be that of this rank's latest event, so that such steps are the only earlier events left
        in the inboxes.
        """
        return next(
            (message.value for message in self._next_messages().values() if message.place < place), None
        )

    def has_rank_in_call(self) -> bool:
        """Returns whether a rank has answered by entering a collective call that this one has not made."""
        return any(message.place.num_calls > self._num_calls for message in self._next_messages().values())

    def schedules_of_others(self) -> list[dict[str, int]]:
        """Returns the `schedule` of the ranks that have answered."""
        return [message.schedule for message in self._next_messages().values()]

    def _next_messages(self) -> dict[int, _Message]:
        """Returns the first event of each inbox that has one, by its sender."""
        return {rank: inbox[0] for rank, inbox in self._inboxes.items() if inbox}

    def _send(self, place: LoopPosition, value: Any) -> None:
        """Sends an event with this rank's `schedule`, and drops the others' events that it has passed."""
        if self._direct is not None:
            self._direct.send_to_all(self._topic, self._ranks.serialise([list(place), value, self.schedule]))
            self._read_up_to(place)

    def _read_up_to(self, place: LoopPosition) -> None:
        """Receives new events, and drops those before a place, except for steps that this rank has yet to take."""
        arrived = self._direct.take_arrived(self._topic) if self._direct else ()
        for sender, data in arrived:
            if sender in self._inboxes:  # A rank also receives its own events, for which it has no inbox.
                sender_place, value, schedule = self._ranks.deserialise(data)
                self._inboxes[sender].append(_Message(LoopPosition(*sender_place), value, schedule))
        for inbox in self._inboxes.values():
            while inbox:
                oldest = inbox[0].place
                is_untaken_step = oldest.is_step and oldest.num_steps >= self.num_steps
                if oldest >= place or is_untaken_step:
                    break
                inbox.popleft()
