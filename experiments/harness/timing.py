"""The clock, the order of turns and the statistics of every timed experiment.

Systems that are compared take turns in the order A B, B A, A B and so on, so that drift (CPU frequency, other load on
the machine) affects all equally. A step lasts until the last rank has ended it. A result is the median over the rounds,
with the range or a bootstrap interval.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

NUM_RESAMPLES = 10_000
STATISTICS = ("median", "ci_low", "ci_high", "min", "max", "n")
"""The keys that `describe` returns."""


def now() -> float:
    """Returns the seconds on a clock that all processes of this machine share, including those of emulated hosts."""
    return time.monotonic()


def background_seconds() -> float:
    """Returns the CPU time of all threads of this process except the calling one."""
    return time.process_time() - time.thread_time()


def seconds_of(work: Callable[[], object]) -> float:
    """Calls `work`, and returns the wall-clock seconds that it took."""
    start = now()
    work()
    return now() - start


def in_turn[T](systems: Sequence[T], round_number: int) -> Sequence[T]:
    """Returns the order of the systems in a round, which is reversed in every second one."""
    return systems[::-1] if round_number % 2 else systems


def time_steps(step: Callable[[int], object], numbers: Iterable[int]) -> list[float]:
    """Calls `step` with each number, and returns the start of the first call followed by the end of every call."""
    times = [now()]
    for number in numbers:
        step(number)
        times.append(now())
    return times


def step_seconds(times_by_rank: Sequence[Sequence[float]]) -> list[float]:
    """Returns how long each step took the job, given every rank's result of `time_steps`."""
    return np.diff(np.max(times_by_rank, axis=0)).tolist()


def median_and_range(values: Sequence[float], num_decimals: int, note: str = "") -> str:
    """Returns a table's cell, such as "1.10 (0.97 to 1.25)". The `note` follows the range inside the parentheses."""
    median, least, most = (f"{of(values):.{num_decimals}f}" for of in (np.median, min, max))
    return median if len(values) == 1 and not note else f"{median} ({least} to {most}{note})"


def describe(values: Sequence[float]) -> dict[str, Any]:
    """Returns the median of `values`, its 95 % bootstrap interval, and the range."""
    sample = np.asarray(values, dtype=np.float64)
    resamples = np.random.default_rng(0).choice(sample, size=(NUM_RESAMPLES, len(sample)))
    low, high = np.percentile(np.median(resamples, axis=1), [2.5, 97.5])
    return {
        "median": float(np.median(sample)),
        "ci_low": float(low),
        "ci_high": float(high),
        "min": float(sample.min()),
        "max": float(sample.max()),
        "n": len(sample),
    }


def judge(median: float, bound: tuple[str, float] | None) -> tuple[str, str]:
    """Returns a bound such as (">=", 0.97) as text, and whether the median meets it. Both are empty for None."""
    if bound is None:
        return "", ""
    sign, limit = bound
    met = median >= limit if sign == ">=" else median <= limit
    return f"{sign} {limit:g}", "met" if met else "missed"


def report(figure: str, *, values: Sequence[float], **facts: Any) -> None:
    """Prints one result as a line of JSON for `scripts/benchmark`, which adds the bound. Call it on rank 0 only."""
    print(json.dumps({"figure": figure, **facts, **describe(values), "values": list(values)}), flush=True)


class Stopwatch:
    """Counts the wall-clock seconds and this process's CPU seconds since its creation."""

    def __init__(self) -> None:
        self._wall, self._cpu = now(), time.process_time()

    def read(self) -> tuple[float, float]:
        return now() - self._wall, time.process_time() - self._cpu


class PausableClock:
    """A clock for the communicator that excludes the time in which the other task runs."""

    def __init__(self) -> None:
        self._paused_seconds = 0.0

    def now(self) -> float:
        return now() - self._paused_seconds

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def pause(self, seconds: float) -> None:
        self._paused_seconds += seconds


class Alternation:
    """Runs blocks of task B between blocks of steps of a training loop A, which calls `after_step` after every step.

    Args:
        other: a function that takes the given number of steps of B.
        num_pairs: the number of pairs of blocks, which must be even.
        steps_per_block: the steps in each block of A and of B.
        warm_up_steps: the initial steps of A and of B, which are not measured.
        clock: the clock of A, which is paused while B runs.
    """

    def __init__(
        self,
        other: Callable[[int], None],
        *,
        num_pairs: int,
        steps_per_block: int,
        warm_up_steps: int,
        clock: PausableClock,
    ) -> None:
        assert num_pairs % 2 == 0, "the number of pairs must be even"
        self._other, self._clock = other, clock
        self._num_pairs, self._steps_per_block, self._warm_up_steps = (
            num_pairs,
            steps_per_block,
            warm_up_steps,
        )
        self._steps_left = warm_up_steps
        self._block = Stopwatch()
        self._warm = False
        self.a: list[tuple[float, float]] = []
        """The wall-clock seconds and CPU seconds of each block."""
        self.b: list[tuple[float, float]] = []

    def after_step(self) -> int | None:
        """Serves as the training loop's `stop_signal`. Returns 1 once all pairs are complete, and None before."""
        if len(self.a) == self._num_pairs:
            return 1  # The ranks agree to stop only in the loop's next step.
        self._steps_left -= 1
        if self._steps_left:
            return None
        seconds = self._block.read()
        watch = Stopwatch()
        if not self._warm:
            self._warm = True
            self._other(self._warm_up_steps)
        else:
            self.a.append(seconds)
            if len(self.a) % 2:
                self._run_other()  # This pair's B comes after its A.
                self._run_other()  # The next pair's B comes before its A.
        self._clock.pause(watch.read()[0])
        self._steps_left = self._steps_per_block
        self._block = Stopwatch()
        return 1 if len(self.a) == self._num_pairs else None

    def _run_other(self) -> None:
        watch = Stopwatch()
        self._other(self._steps_per_block)
        self.b.append(watch.read())
