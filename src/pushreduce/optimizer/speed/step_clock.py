"""The clock of a script's steps, by which settings are chosen, batches are divided, and speed is reported."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from statistics import median_low

import torch

from pushreduce.algorithms.worker.stopwatch import Stopwatch, Totals
from pushreduce.optimizer.speed.laps import Lap

NUM_TIMED_STEPS = 5
_NUM_USUAL_STEPS = 16
"""The number of recent steps that show how long a step can be without an evaluation or a checkpoint."""
_PAUSE_FACTOR = 3.0
"""A step that takes this many times as long as a long one is taken to include an evaluation or a checkpoint."""
_PAUSE_FACTOR_OF_SHORT_STEP = 4.0
"""The same beside a short step, for a script that pauses so often that its long steps have pauses too."""


class StepClock:
    """Times the script's own work in the steps of one optimizer. It stops during pushreduce's, and in `consensus()`.

    How much of that work one machine would have more of depends on what the caller reports:

    - Without `count_local_batch`, each rank has batches of its own, and one machine would take all ranks' steps.
    - With `count_local_batch`, the ranks divide each batch, and one machine would update the weights equally often.
    - With `computing` too, they divide only the passes, and each does all else that one machine would.
    """

    def __init__(self, stopwatch: Stopwatch, device: torch.device) -> None:
        self._stopwatch = stopwatch
        self._device = device
        self._recent: deque[float] = deque(maxlen=NUM_TIMED_STEPS - 1)  # The first step includes a warm-up.
        self.num_steps = 0
        self.num_earlier_steps = 0
        """The steps that the script counts before this clock's first, because it has resumed."""
        self._began_at = self._ended_at = self._now()
        self._usual: deque[float] = deque(maxlen=_NUM_USUAL_STEPS)
        """The times of the recent steps, with all of the script's work between them."""
        self._are_batches_divided = False
        self._times_passes = False
        self._lap = Lap()
        """The fields of the present lap that do not come from the stopwatch."""
        self._step_seconds: list[float] = []
        """The time of the script's own work in each step of the present lap, including `consensus()`."""
        self._totals_at_step = self._totals_at_lap = stopwatch.read()
        self._lap_began_at = self._step_ended_at = stopwatch.clock.now()

    @property
    def last_seconds(self) -> float:
        """The time of the last step."""
        return self._recent[-1]

    @property
    def next_step(self) -> int:
        """The number of the next step, as the script counts them."""
        return self.num_earlier_steps + self.num_steps + 1

    def typical_seconds(self) -> float | None:
        """Returns the time of a step, once enough have been timed. The median ignores a compilation."""
        return median_low(self._recent) if self.num_steps >= NUM_TIMED_STEPS else None

    def begin_step(self) -> None:
        """Leaves the time since the last step out of the next one's `last_seconds`."""
        self._began_at = self._now()

    def end_step(self, *, waits_for_gpu: bool, num_samples: float = 1.0) -> None:
        """Ends a step and begins the next. Without the wait, a GPU's times arrive a step or two late."""
        self._stopwatch.book_copying()
        totals = self._stopwatch.read(waits_for_gpu=waits_for_gpu)
        now = self._stopwatch.clock.now() - totals.booked + totals.update
        seconds = now - self._ended_at
        added = totals.since(self._totals_at_step)
        self._recent.append(max(now - self._began_at, 0.0))
        self._step_seconds.append(seconds + added.evaluation + added.divided_evaluation)
        own_work = 0.0 if self._are_batches_divided else num_samples
        self._add(Lap(steps=1, work=own_work, useful_work=own_work, evaluation=self._pause_in(seconds)))
        if self.num_steps:
            self._usual.append(seconds)
        self._began_at = self._ended_at = now
        self._totals_at_step = totals
        self._step_ended_at = self._stopwatch.clock.now()
        self.num_steps += 1

    def _pause_in(self, seconds: float) -> float:
        """Returns how much of a step's time has probably gone into an evaluation or a checkpoint of the script."""
        if self._times_passes or not self._usual:
            return 0.0
        usual = sorted(self._usual)
        short_step = usual[int(0.4 * (len(usual) - 1))]
        long_step = usual[int(0.7 * (len(usual) - 1))]
        limit = min(_PAUSE_FACTOR * long_step, _PAUSE_FACTOR_OF_SHORT_STEP * short_step)
        return seconds - short_step if seconds > limit > 0 else 0.0

    def count_local_batch(self, work: float, num_copies: int = 1) -> None:
        """Counts this rank's part of a divided batch, which `num_copies` ranks compute alike."""
        if not self._are_batches_divided:
            self._are_batches_divided = True
            self._lap = self._lap._replace(work=0.0, useful_work=0.0)
        self._add(Lap(work=work, useful_work=work / num_copies))

    def count_passes(self, seconds: float, seconds_if_whole: float | None) -> None:
        """Counts the time of a part's passes, and that of its rows in whole micro-batches, if that is known."""
        self._times_passes = True
        if seconds_if_whole is None:
            self._add(Lap(passes=seconds, assumed_passes=seconds))
        else:
            self._add(Lap(passes=seconds_if_whole, small_parts=seconds - seconds_if_whole))

    def computing(self, use: Callable[[float], None]) -> AbstractContextManager[None]:
        """Calls `use` with the time of the enclosed computation, as soon as that is known."""
        return self._stopwatch.computing(self._device, use)

    def take_lap(self) -> tuple[Lap, list[float]]:
        """Returns the lap since the last call, and the time of the script's own work in each of its steps."""
        since_step = self._now() - self._ended_at
        if self._pause_in(since_step):  # The script has evaluated or saved after its latest step.
            self._add(Lap(evaluation=since_step))
            self._ended_at += since_step
        return self._lap_until(self._stopwatch.read(), self._stopwatch.clock.now())

    def take_lap_of_steps(self) -> tuple[Lap, list[float]]:
        """Works like `take_lap`, but the lap ends with the last step, because what has followed is another model's."""
        if self._step_ended_at < self._lap_began_at:
            return Lap(), []
        return self._lap_until(self._totals_at_step, self._step_ended_at)

    def _lap_until(self, totals: Totals, now: float) -> tuple[Lap, list[float]]:
        added = totals.since(self._totals_at_lap)
        counted = self._lap
        seconds = now - self._lap_began_at
        in_steps = max(seconds - added.booked + added.update - counted.evaluation, 0.0)
        passes = counted.passes
        assumed_passes = counted.assumed_passes
        if not self._are_batches_divided:
            passes = in_steps
        elif not self._times_passes:
            passes = assumed_passes = max(in_steps - added.update, 0.0)
        serial = max(in_steps - passes - counted.small_parts, 0.0)
        # A GPU goes on computing while the CPU waits for a core.
        cores = min(added.cores, in_steps) if self._device.type != "cuda" else 0.0
        running_share = 1 - cores / (in_steps + counted.evaluation) if cores else 1.0
        lap = counted._replace(
            seconds=seconds,
            passes=running_share * passes,
            assumed_passes=running_share * assumed_passes,
            small_parts=running_share * counted.small_parts,
            serial=running_share * serial,
            evaluation=running_share * counted.evaluation + added.evaluation,
            divided_evaluation=added.divided_evaluation,
            cores=cores,
            link=max(added.link, 0.0),
            calls=added.calls,
            num_calls=added.num_calls,
            arithmetic=added.arithmetic,
            bookkeeping=added.bookkeeping,
            set_up=added.set_up,
            files=added.files,
        )
        step_seconds = self._step_seconds
        self._lap = Lap()
        self._step_seconds = []
        self._totals_at_lap = totals
        self._lap_began_at = now
        return lap, step_seconds

    def _add(self, lap: Lap) -> None:
        self._lap = self._lap.plus(lap)

    def _now(self) -> float:
        totals = self._stopwatch.read()
        return self._stopwatch.clock.now() - totals.booked + totals.update


def steps_in_state(optimizer: torch.optim.Optimizer) -> int:
    """Returns the step count in an optimizer's state, or 0 if it has none. The first parameter stands for all."""
    states = (state for state in optimizer.state.values() if isinstance(state, dict))
    return next((int(state["step"]) for state in states if "step" in state), 0)
