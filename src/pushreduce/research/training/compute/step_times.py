"""Splits the time of each training step into loading, computing, updating, communicating and being blocked.

A CPU's phases are timed by the communicator's clock. A GPU's are timed by events (`algorithms/base/progress.py`),
and are known only once the GPU has finished the step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.progress import DeviceTimer

Times = dict[str, float]
"""The seconds of each phase of one step, under their names in `StepFacts`. One that did not occur may be missing."""

_OF_ALGORITHM = ("local_update_seconds", "communication_seconds", "blocked_seconds")


class ClockTimes:
    """Times the steps of a rank that computes on a CPU."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._stats = algorithm.stats
        self._clock = algorithm.communicator.clock
        self._times: Times = {}

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Begins a step, and surrounds its forward and backward passes."""
        stats = self._stats
        start = self._clock.now()
        self._times = times = {"loading_seconds": 0.0}
        self._before = {name: getattr(stats, name) for name in _OF_ALGORITHM}
        yield
        # SGD-AR starts its all-reduces during backward().
        in_backward = stats.communication_seconds - self._before["communication_seconds"]
        times["compute_seconds"] = self._clock.now() - start - (in_backward + times["loading_seconds"])

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Surrounds the reading of a batch, inside `computing`."""
        start = self._clock.now()
        yield
        self._times["loading_seconds"] += self._clock.now() - start

    def end_step(self, use: Callable[[Times], None]) -> None:
        """Calls `use` with the step's times, as soon as they are known."""
        for name, before in self._before.items():
            # Subtracting nested times can leave a rounding error below 0.
            self._times[name] = max(0.0, getattr(self._stats, name) - before)
        use(self._times)

    def read(self) -> None:
        """Makes the calls of `end_step` for all steps that the device has finished."""


class EventTimes:
    """Times the steps of a rank that computes on a GPU. It has the methods of `ClockTimes`."""

    def __init__(self, timer: DeviceTimer) -> None:
        self._timer = timer

    @contextmanager
    def computing(self) -> Iterator[None]:
        self._timer.enter("compute_seconds")
        self._timer.take_lap(lambda _: None)  # The time of `finish()` at a milestone belongs to no step.
        yield
        self._timer.exit()

    @contextmanager
    def loading(self) -> Iterator[None]:
        self._timer.enter("loading_seconds")
        yield
        self._timer.exit()

    def end_step(self, use: Callable[[Times], None]) -> None:
        self._timer.take_lap(use)

    def read(self) -> None:
        self._timer.read()


def step_times_of(algorithm: Algorithm) -> ClockTimes | EventTimes:
    """Returns the timer that suits the algorithm's device."""
    return ClockTimes(algorithm) if algorithm.device_timer is None else EventTimes(algorithm.device_timer)
