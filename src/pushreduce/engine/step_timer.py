"""Times a script's steps, and says once what equal steps cost if the ranks' speeds differ."""

from __future__ import annotations

from statistics import median_low

from pushreduce.algorithms.auto.speeds import speeds_of
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.engine.guards.worker import GuardedWorker

NUM_TIMED_STEPS = 5
_MIN_GAIN, _MIN_SECONDS = 1.25, 0.05
"""The notice needs this gain, and this difference between two ranks' steps. Smaller ones may be noise."""


def working_seconds(worker: GuardedWorker, *, waits_for_gpu: bool) -> float:
    """Reads a clock that stops during the algorithm's communication and during evaluations."""
    algorithm, stats = worker.algorithm, worker.algorithm.stats
    if algorithm.device_timer is not None:
        algorithm.device_timer.read(wait=waits_for_gpu)
    stopped = stats.blocked_seconds + stats.communication_seconds + worker.consensus_seconds
    return algorithm.communicator.clock.now() - stopped


class StepTimer:
    """Times the first steps after its creation, in `working_seconds`.

    Args:
        waits_for_gpu: whether each of those steps waits for a GPU. Otherwise its times arrive a step or two late.
    """

    def __init__(self, *, waits_for_gpu: bool = True) -> None:
        self._waits_for_gpu = waits_for_gpu
        self.num_steps = 0
        self._last_end = 0.0
        self._seconds: list[float] = []

    def end_step(self, worker: GuardedWorker) -> None:
        self.num_steps += 1
        if self.num_steps > NUM_TIMED_STEPS:
            return
        end = working_seconds(worker, waits_for_gpu=self._waits_for_gpu)
        if self.num_steps > 1:
            self._seconds.append(max(end - self._last_end, 0.0))
        self._last_end = end

    @property
    def seconds(self) -> float | None:
        """The time of a step, once it is known. The lower median ignores an evaluation or a compilation."""
        return median_low(self._seconds) if self.num_steps >= NUM_TIMED_STEPS else None


class EqualStepsNotice:
    """Compares the ranks' step times at the first drain at which they are known."""

    def __init__(self) -> None:
        self._timer: StepTimer | None = StepTimer(waits_for_gpu=False)

    def withdraw(self) -> None:
        """Keeps the notice from appearing."""
        self._timer = None

    def after_step(self, worker: GuardedWorker) -> None:
        if self._timer is not None:
            self._timer.end_step(worker)

    def at_drain(self, worker: GuardedWorker) -> None:
        """It is collective."""
        ranks = worker.algorithm.communicator
        if self._timer is None or worker.algorithm.has_own_pace or ranks.size == 1:
            return
        seconds, counts = zip(*ranks.allgather((self._timer.seconds, self._timer.num_steps)), strict=True)
        if None in seconds:
            return
        self._timer, gain = None, speeds_of(seconds).gain
        is_costly = gain >= _MIN_GAIN and max(seconds) - min(seconds) >= _MIN_SECONDS
        if is_costly and len(set(counts)) == 1 and ranks.rank == 0:
            remedy = 'pace="own", with a SharedBatchSampler' if worker.sharded else "divide_batches=True"
            say(
                f"pushreduce: rank {seconds.index(max(seconds))} takes {max(seconds):.3g} s per step and rank "
                f"{seconds.index(min(seconds))} takes {min(seconds):.3g} s, so equal steps waste "
                f'{100 * (1 - 1 / gain):.0f} % of the ranks\' capacity: pass algorithm="auto" and {remedy}'
            )
