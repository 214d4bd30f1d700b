"""The clock of a script's steps, from which `auto` chooses and the ranks divide their batches."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import median_low

from pushreduce.algorithms.base.progress import DeviceTimer
from pushreduce.engine.guards.worker import GuardedWorker

NUM_TIMED_STEPS = 5


class StepClock:
    """A clock that stops while the rank communicates, waits for others or evaluates."""

    def __init__(self, worker: GuardedWorker) -> None:
        self._worker = worker
        device = worker.algorithm.parameters.device
        self._device_timer = DeviceTimer(None, device) if device.type == "cuda" else None
        self._began_at = self._now(waits_for_gpu=False)
        self._recent: deque[float] = deque(maxlen=NUM_TIMED_STEPS - 1)  # The first step includes a warm-up.
        self.num_steps = 0

    @property
    def last_seconds(self) -> float:
        """The time of the last step."""
        return self._recent[-1]

    def typical_seconds(self) -> float | None:
        """Returns the time of a step, once enough have been timed. The median ignores a compilation."""
        return median_low(self._recent) if self.num_steps >= NUM_TIMED_STEPS else None

    def begin_step(self) -> None:
        """Leaves the time since the last step out of the next one."""
        self._began_at = self._now(waits_for_gpu=False)

    def end_step(self, *, waits_for_gpu: bool) -> None:
        """Ends a step and begins the next. Without the wait, a GPU's times arrive a step or two late."""
        now = self._now(waits_for_gpu=waits_for_gpu)
        self._recent.append(max(now - self._began_at, 0.0))
        self._began_at = now
        self.num_steps += 1

    @contextmanager
    def computing(self, use: Callable[[float], None]) -> Iterator[None]:
        """Calls `use` with the time of the enclosed computation, as soon as that is known."""
        if (timer := self._device_timer) is None:
            start = self._now(waits_for_gpu=False)
            yield
            use(self._now(waits_for_gpu=False) - start)
            return
        timer.enter("seconds")
        try:
            yield
        except BaseException:  # A trainer may try again with smaller batches.
            timer.exit(has_failed=True)
            raise
        timer.exit()
        timer.take_lap(lambda lap: use(lap["seconds"]))

    def _now(self, *, waits_for_gpu: bool) -> float:
        worker = self._worker
        algorithm = worker.algorithm
        for timer in (algorithm.device_timer, self._device_timer):
            if timer is not None:
                timer.read(wait=waits_for_gpu)
        in_algorithm = algorithm.stats.blocked_seconds + algorithm.stats.communication_seconds
        in_script = worker.consensus_seconds + worker.coordinator.waited_seconds
        return algorithm.communicator.clock.now() - in_algorithm - in_script
