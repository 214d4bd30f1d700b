"""The result of a cost model: the time at which each worker finishes each step, and statistics derived from it.

Each algorithm's `cost_model.py` produces such a timeline.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.work import Work

Seconds = NDArray[np.float64]


@dataclass(frozen=True)
class Timeline:
    """The times of a run in which all workers take the same number of steps. Arrays are float64 [iterations, workers].

    A worker's first step starts at time 0, and each later step starts when the previous one ends.
    """

    compute_seconds: Seconds
    """The compute time of each step up to its first wait, as given to the cost model."""
    end_seconds: Seconds
    """The time since the start of the run at which the worker moved on to its next step."""
    steps_per_average: Counter[int] | None = None
    """A histogram of the local steps per average, over all workers. If it is None, all workers average in every step.
    """
    staleness: Counter[int] = field(default_factory=Counter)
    """A histogram of the messages' staleness in rounds, over all workers, for algorithms that allow stale messages."""

    @property
    def step_seconds(self) -> Seconds:
        """The duration of each step, including waiting."""
        return np.diff(self.end_seconds, axis=0, prepend=0.0)

    @property
    def blocked_seconds(self) -> Seconds:
        """The part of each step that is not computation, which is the exposed communication."""
        return self.step_seconds - self.compute_seconds

    def iteration_seconds(self, num_warm_up: int) -> float:
        """Returns the mean time per iteration, from the steps that all workers take while all of them are active.

        The window starts after the slowest worker's first `num_warm_up` steps. A step that is partly inside it counts
        in part. Otherwise, of workers that finish at nearly the same time, all but one would lose their last step.
        """
        begin, end = self._window(num_warm_up)
        numbers = np.arange(len(self.end_seconds) + 1)
        num_steps = sum(
            float(np.diff(np.interp((begin, end), (0.0, *ends), numbers))[0])
            for ends in self.end_seconds.T.tolist()
        )
        return (end - begin) * self.end_seconds.shape[1] / num_steps

    def mean_blocked_seconds(self, num_warm_up: int) -> float:
        """Returns the mean of `blocked_seconds` over the steps that `iteration_seconds` counts."""
        begin, end = self._window(num_warm_up)
        return float(self.blocked_seconds[(self.end_seconds > begin) & (self.end_seconds <= end)].mean())

    def local_steps(self) -> float:
        """Returns the mean number of a worker's steps between two averages, or infinity if no average has finished."""
        if self.steps_per_average is None:
            return 1.0
        num_averages = self.steps_per_average.total()
        if not num_averages:
            return math.inf
        return sum(steps * count for steps, count in self.steps_per_average.items()) / num_averages

    def _window(self, num_warm_up: int) -> tuple[float, float]:
        assert num_warm_up < len(self.end_seconds) - 1, "no steps are left after the warm-up"
        begin = self.end_seconds[num_warm_up - 1].max() if num_warm_up else 0.0
        end = self.end_seconds[-1].min()
        if begin >= end:
            # The fastest worker finished before the slowest had warmed up, so their speeds are not coupled.
            begin = 0.0
        return float(begin), float(end)


Program = Callable[[ClusterModel, Sequence[int], Seconds], Timeline]
"""A cost model. It takes the cluster, each parameter's bytes in forward order, and compute times [iterations, workers].
"""


@dataclass(frozen=True)
class Variant:
    """An algorithm with particular settings, as compared by `pushreduce plan`."""

    name: str
    options: str
    """The options of `pushreduce train` that select it. It is empty for variants that are shown only for comparison."""
    program: Program
    demand: float
    """Orders variants by their risk to convergence. The more models are averaged and the fresher they are, the lower it
    is.

    - 0: all gradients are averaged in every step.
    - 2: most of each gradient is averaged at once, and the residual later.
    - 10: all models are averaged, delayed by one step.
    - 20: two or three models are averaged in the same step.
    - 30: two models are averaged in the same step.
    - 40: two models are averaged, delayed by one step.
    - 50 and above: several local steps pass between averages.
    """
    among_hosts: bool = False
    """Whether the planner also tries it with each host as one worker."""
    worker_is_host: bool = False
    min_workers: int = 2
    """The smallest number of workers. With fewer, it is the same as another variant."""
    never_waits: bool = False
    """Whether workers keep taking local steps for as long as an average takes, with no setting to bound their number.
    """
    work: Work = field(default_factory=Work)
    """The cost of the algorithm's own arithmetic, which `program` leaves out."""
    needs_locks: bool = False
    """Whether the algorithm changes locked vectors, which only the MPI backend has."""
    compression: str = "none"
    """The variant's value of the setting `compression`, in the standard spelling."""
    with_compression: Callable[[str], Variant | None] | None = None
    """A function that returns the variant with another `compression`, or None if the algorithm refuses that value."""

    def compressed(self, compression: str) -> Variant:
        """Returns the result of `with_compression`, or raises ValueError if there is none."""
        variant = self.with_compression(compression) if self.with_compression else None
        if variant is None:
            raise ValueError(f"{self.name} has no cost model with --compression {compression}")
        return variant


def draw_compute_seconds(
    model: ClusterModel, num_iterations: int, num_ranks: int, random: np.random.Generator
) -> Seconds:
    """Samples compute times [iterations, ranks] from a lognormal distribution around each rank's mean.

    `rank_slowness` is repeated cyclically if it has fewer entries than there are ranks.
    """
    sigma = math.sqrt(math.log1p(model.step_jitter**2))
    slowness = np.resize(model.rank_slowness or (1.0,), num_ranks)
    draws = random.lognormal(-(sigma**2) / 2, sigma, (num_iterations, num_ranks))
    return model.step_seconds * slowness * draws


def factor_bytes(matrix_bytes: int, rank: int) -> int:
    """Returns the size of one low-rank factor of a float32 matrix, whose unknown shape is assumed to be square."""
    return 4 * rank * round(math.sqrt(matrix_bytes / 4))


def host_compute_seconds(model: ClusterModel, compute_seconds: Seconds, num_model_bytes: int) -> Seconds:
    """Converts the ranks' compute times [iterations, ranks] to those of hosts as workers, [iterations, hosts].

    A host's local step ends when its slowest rank has computed, the gradients have been averaged within the host, and
    the parameters have been copied. In a real run, that copy comes after the algorithm's own part of the step.
    """
    num_iterations, num_ranks = compute_seconds.shape
    assert num_ranks % model.ranks_per_host == 0, "the number of ranks must be a multiple of ranks_per_host"
    slowest = compute_seconds.reshape(num_iterations, -1, model.ranks_per_host).max(axis=2)
    return slowest + model.host_step_seconds(num_model_bytes)
