"""Sends each rank's laps to all others in the background, so that measuring the speed delays no step."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import reduce
from itertools import cycle, islice
from typing import NamedTuple

from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.optimizer.speed.laps import Lap, with_stragglers

_SECONDS_OF_LAP = 1.0
_SECONDS_PER_RANK = 0.1
"""The time that each rank adds to a lap, because it gets a message from every other."""
_MAX_STEPS_OF_LAP = 100
_MAX_LEAD_IN_LAPS = 4
"""A rank that is further ahead of another takes steps at its own pace, and so does not wait for the other's."""


class _Message(NamedTuple):
    lap: Lap
    step_seconds: Sequence[float]
    """The time of the script's own work in each step of the lap."""
    is_last: bool
    """Whether the rank sends it in a drain."""


class LapExchange:
    """Ends this rank's laps, and returns those of all ranks. The constructor is collective.

    A rank ends a lap after some time, and never waits for those of the others before a drain.

    Args:
        take_lap: Returns this rank's lap since the last call, and the time of the script's own work in each step.
    """

    def __init__(
        self, coordinator: Coordinator, topic: str, take_lap: Callable[[], tuple[Lap, Sequence[float]]]
    ) -> None:
        self._coordinator = coordinator
        self._ranks = coordinator.communicator
        self._take_lap = take_lap
        self._messages = coordinator.open_direct()
        self._topic = topic
        self._inboxes = [deque[_Message]() for _ in range(self._ranks.size)]
        self._lap_seconds = max(_SECONDS_OF_LAP, _SECONDS_PER_RANK * self._ranks.size)
        self._sent_at = self._ranks.clock.now()
        self._stragglers = _Stragglers(self._ranks.size)

    def after_step(self) -> list[Lap] | None:
        """Ends this rank's lap if it is due, and then returns the next laps of all ranks if they have arrived."""
        if self._ranks.clock.now() < self._sent_at + self._lap_seconds:
            return None
        self._send(is_last=False)
        return self._take(map(len, self._inboxes)) if all(self._inboxes) else None

    def at_drain(self) -> list[Lap]:
        """Returns all that is left of the ranks' laps. It is collective."""
        self._send(is_last=True)

        def have_all_drained() -> bool:
            self._receive()
            return all(any(message.is_last for message in inbox) for inbox in self._inboxes)

        self._coordinator.wait_assisting(have_all_drained)
        # A rank may have gone on already, and have sent a further lap.
        laps = self._take([message.is_last for message in inbox].index(True) + 1 for inbox in self._inboxes)
        self._stragglers = _Stragglers(self._ranks.size)
        return laps

    def _send(self, *, is_last: bool) -> None:
        lap, step_seconds = self._take_lap()
        content = [list(lap), list(step_seconds[:_MAX_STEPS_OF_LAP]), is_last]
        self._messages.send_to_all(self._topic, self._ranks.serialise(content))
        self._sent_at = self._ranks.clock.now()
        self._receive()

    def _receive(self) -> None:
        for sender, data in self._messages.take_arrived(self._topic):
            values, first_seconds, is_last = self._ranks.deserialise(data)
            lap = Lap(*values)
            # A lap of very many steps has sent the times of only the first, which stand for the others.
            step_seconds = list(islice(cycle(first_seconds), round(lap.steps)))
            self._inboxes[sender].append(_Message(lap, step_seconds, is_last))

    def _take(self, counts: Iterable[int]) -> list[Lap]:
        """Removes so many messages from each inbox, and returns each rank's sum of their laps."""
        laps = []
        step_seconds = []
        for inbox, count in zip(self._inboxes, list(counts), strict=True):
            messages = [inbox.popleft() for _ in range(count)]
            laps.append(reduce(Lap.plus, (message.lap for message in messages)))
            step_seconds.append([seconds for message in messages for seconds in message.step_seconds])
        return self._stragglers.in_laps(laps, step_seconds)


class _Stragglers:
    """Finds the waits for a slower rank, by comparing the ranks' times of the same steps since the last drain."""

    def __init__(self, num_ranks: int) -> None:
        self._unmatched: list[list[float]] = [[] for _ in range(num_ranks)]
        """The times of each rank's steps that some other rank has yet to report."""
        self._earlier = [Lap()] * num_ranks
        """The lap in which each rank has taken those steps."""
        self._have_own_pace = False

    def in_laps(self, laps: list[Lap], step_seconds: list[list[float]]) -> list[Lap]:
        """Returns the ranks' next laps with their `stragglers`, given the time of the script's work in each step."""
        if self._have_own_pace:
            return laps
        reported = [earlier + new for earlier, new in zip(self._unmatched, step_seconds, strict=True)]
        num_same = min(map(len, reported))
        slowest = sum(map(max, zip(*reported, strict=False)))
        corrected = [
            with_stragglers(lap, slowest - sum(seconds[:num_same]), earlier)
            for lap, seconds, earlier in zip(laps, reported, self._earlier, strict=True)
        ]
        self._unmatched = [seconds[num_same:] for seconds in reported]
        self._earlier = [lap if rest else Lap() for lap, rest in zip(corrected, self._unmatched, strict=True)]
        longest_lap = max(map(len, step_seconds))
        self._have_own_pace = max(map(len, self._unmatched)) > _MAX_LEAD_IN_LAPS * longest_lap
        return corrected
