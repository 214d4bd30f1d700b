"""Says once what equal batches cost if the ranks' speeds differ."""

from __future__ import annotations

from pushreduce.algorithms.auto.speeds import speeds_of
from pushreduce.communication.interface.remedies import remedy
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.speed.step_clock import StepClock

_MIN_GAIN = 1.25
"""The smallest speed-up from dividing the batches by speed that is worth a notice."""
_MIN_SECONDS = 0.05
"""The smallest difference between two ranks' step times that is worth a notice. A smaller one may be noise."""


class EqualStepsNotice:
    """Compares the ranks' step times once, at the first drain at which they are known.

    `is_automatic` says whether the algorithm is `auto`.
    """

    def __init__(self, worker: GuardedWorker, clock: StepClock, *, is_automatic: bool) -> None:
        self._worker = worker
        self._clock = clock
        self._is_automatic = is_automatic
        self._has_compared = False
        """Whether the comparison is done, or is not wanted."""
        self._follows_ddp = False

    def follow_ddp(self) -> None:
        """Switches to the advice for a DDP script under `pushreduce run --ddp`.

        With `auto`, it drops the notice instead, because `auto` names the slowest rank itself.
        """
        self._follows_ddp = True
        self._has_compared = self._is_automatic

    def at_drain(self) -> None:
        """Compares the ranks' step times, and prints the notice if they differ enough. It is collective."""
        algorithm = self._worker.algorithm
        ranks = algorithm.communicator
        # Ranks with their own pace take unequal steps, so a slow one does not hold up the others.
        if self._has_compared or algorithm.has_own_pace or ranks.size == 1:
            return
        own_timing = self._clock.typical_seconds(), self._clock.num_steps
        seconds, steps_by_rank = zip(*ranks.allgather(own_timing), strict=True)
        if None in seconds:  # Some rank has not timed enough steps yet.
            return
        self._has_compared = True
        # The gain is the factor by which the throughput would grow if no rank waited for the slowest.
        gain = speeds_of(seconds).gain
        is_costly = gain >= _MIN_GAIN and max(seconds) - min(seconds) >= _MIN_SECONDS
        have_equal_steps = len(set(steps_by_rank)) == 1
        if is_costly and have_equal_steps and ranks.rank == 0:
            say_above_bars(
                f"pushreduce: rank {seconds.index(max(seconds))} takes {max(seconds):.3g} s per step and rank "
                f"{seconds.index(min(seconds))} takes {min(seconds):.3g} s, so equal steps waste "
                f"{100 * (1 - 1 / gain):.0f} % of the ranks' capacity: {self._remedy()}"
            )

    def _remedy(self) -> str:
        """Returns the advice with which the notice ends."""
        if self._follows_ddp:
            return "under DDP's contract the slowest sets the pace, so leave out a host that is far slower"
        if self._worker.sharded:
            advice = 'pass pace="own", and give one machine\'s loader to optimizer.prepare()'
        else:
            advice = (
                "give one machine's batches to a pushreduce.DividedStep, or divide_batches=True to a trainer"
            )
        allows_unequal_sizes = self._is_automatic or self._worker.algorithm.follows_shares
        return remedy(
            advice if allows_unequal_sizes else f'choose algorithm="auto", and {advice}',
            if_unchanged="leave out a host that is far slower",
        )
