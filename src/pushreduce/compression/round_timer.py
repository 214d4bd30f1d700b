"""Times the rounds of `GradientBuckets`, on the clock of the device that computes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import median_low
from typing import Any, NamedTuple

import torch

from pushreduce.communication.interface.clock import Clock


class RoundTimes(NamedTuple):
    """The seconds of a round, from the end of the one before."""

    computing: float
    waiting: float
    """The time in `send`, and from the last bucket until the means are there."""
    overlap: float
    """The time from the first bucket to the last, in which messages travel for free."""


class RoundTimer:
    """Marks the moments of each round. On a GPU they are events, so that only `take` waits for the device."""

    def __init__(self, clock: Clock, parameters: Sequence[torch.Tensor]) -> None:
        self._clock = clock
        self._parameters = parameters
        self._rounds: list[list[Any]] = []
        self._marks: list[Any] = []
        """The start of this round, and the start and the end of each `send` in it."""
        self.is_round_whole = True
        """Whether this round has been timed from its start. Otherwise it does not count."""

    def restart(self) -> None:
        """Begins a round now."""
        self._marks = [self._mark()]

    def begin_sending(self) -> None:
        self._marks.append(self._mark())

    end_sending = begin_sending

    def end_round(self) -> None:
        end = self._mark()
        if self.is_round_whole:
            self._rounds.append([*self._marks, end])
        self._marks = [end]
        self.is_round_whole = True

    @property
    def num_rounds(self) -> int:
        """The number of rounds since the last `take`."""
        return len(self._rounds)

    def take(self) -> RoundTimes:
        """Returns the median times of the rounds since the last call."""
        rounds, self._rounds = self._rounds, []
        if not isinstance(last := rounds[-1][-1], float | int):
            last.synchronize()
        return RoundTimes(*map(median_low, zip(*map(_times_of, rounds), strict=True)))

    def _mark(self) -> Any:
        return _mark(self._clock, self._parameters[0].device)


class WaitTimer:
    """Adds up the time for which a device has waited, without ever waiting for it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._seconds = 0.0
        self._unread: deque[tuple[Any, Any]] = deque()

    @contextmanager
    def waiting(self, device: torch.device) -> Iterator[None]:
        """Surrounds a wait of the CPU, or of a GPU's current stream."""
        start = _mark(self._clock, device)
        yield
        self._unread.append((start, _mark(self._clock, device)))
        self.seconds()

    def seconds(self) -> float:
        """Returns the total of the waits that have ended."""
        while self._unread and (isinstance(end := self._unread[0][1], float | int) or end.query()):
            self._seconds += _seconds(*self._unread.popleft())
        return self._seconds


def _mark(clock: Clock, device: torch.device) -> Any:
    if device.type != "cuda":
        return clock.now()
    event = torch.cuda.Event(enable_timing=True)
    event.record(torch.cuda.current_stream(device))
    return event


def _times_of(marks: Sequence[Any]) -> RoundTimes:
    start, *sends, end = marks
    sending = sum(map(_seconds, sends[::2], sends[1::2], strict=True))
    waiting = sending + _seconds(sends[-1], end)
    return RoundTimes(_seconds(start, end) - waiting, waiting, _seconds(sends[0], sends[-1]) - sending)


def _seconds(earlier: Any, later: Any) -> float:
    return float(later - earlier if isinstance(later, float | int) else earlier.elapsed_time(later) / 1000)
