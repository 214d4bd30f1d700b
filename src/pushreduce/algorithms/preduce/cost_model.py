"""What a partial all-reduce would take on a cluster: its time line without gradients, by events on a shared network.

Owns when a worker is ready, with whom it averages and when it waits, as `algorithm.py` does it; a test holds both against
each other to 1e-9. Does not own what changing a vector takes (`cluster/locked_vectors.py`) or how compute times are
distributed: they are given, [iterations, workers].
"""

from __future__ import annotations

import gc
from dataclasses import dataclass
from functools import partial

import numpy as np

from pushreduce.communication.simulated.cluster.event_queue import EventQueue
from pushreduce.communication.simulated.cluster.locked_vectors import Vectors
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant


def preduce(
    model: ClusterModel, num_model_bytes: int, compute_seconds: Seconds, group_size: int, group_steps: int
) -> Timeline:
    """The first `group_size` workers that are ready average, and wait for it `group_steps` later at the latest.

    Who has taken all its steps goes on until all have, so that groups fill as in a longer run. The page's workers only
    join groups then, from when they are told that others still train.

    Args:
        num_model_bytes: of the weights.
        compute_seconds: [iterations, workers].
    """
    groups = _Groups(model, num_model_bytes, compute_seconds, group_size, group_steps)
    groups.run()
    return Timeline(compute_seconds, np.array(groups.ends))


@dataclass(slots=True)
class _Membership:
    num_to_come: int = 2
    """Until the mean can be taken: that it has joined, and the mean; in the leader's place those that it writes."""
    num_to_read: int = 0
    """By the leader."""
    has_all: bool = False
    """A leader has the mean itself; who stays out of a group needs none."""
    is_awaited: bool = False
    num_steps: int = 0


class _Groups:
    """One run. The methods are events, in the order of a worker's step and of a group."""

    def __init__(
        self,
        model: ClusterModel,
        num_model_bytes: int,
        compute_seconds: Seconds,
        group_size: int,
        group_steps: int,
    ) -> None:
        self._num_iterations, num_workers = compute_seconds.shape
        self._compute_seconds: list[list[float]] = compute_seconds.tolist()
        self._num_model_bytes, self._group_size, self._group_steps = num_model_bytes, group_size, group_steps
        self._list_bytes = 8 * (2 + group_size + num_workers)  # `forming.py`
        self._may_stay_out = num_workers >= 2 * group_size
        self._queue = EventQueue()
        self._vectors = Vectors(model, self._queue, num_workers)
        self._lists = Vectors(model, self._queue, num_workers, self._vectors.network)
        self._forming: list[int] = []
        self._num_groups = 0
        self._last_groups: list[int | None] = [None] * num_workers
        self._memberships: list[_Membership | None] = [None] * num_workers
        self._num_steps = [0] * num_workers
        self._num_behind = num_workers  # who have steps to take
        self.ends = [[0.0] * num_workers for _ in range(self._num_iterations)]

    def run(self) -> None:
        for rank, seconds in enumerate(self._compute_seconds[0]):
            self._queue.at(seconds, partial(self._computed, rank))
        gc.disable()  # no cycles come about, and looking for them takes a tenth of the time
        try:
            self._queue.run()
        finally:
            gc.enable()
        assert not self._num_behind, "a worker waits for ever"

    def _computed(self, rank: int) -> None:
        membership = self._memberships[rank]
        if membership is None:
            self._offer(rank)
            return
        membership.num_steps += 1
        if membership.num_steps >= self._group_steps or not membership.num_to_come:
            self._take(rank, membership)
        else:
            self._end_step(rank)

    def _take(self, rank: int, membership: _Membership) -> None:
        if membership.num_to_come:
            membership.is_awaited = True
            return
        self._memberships[rank] = None
        go_on = partial(self._offer if self._group_steps else self._end_step, rank)
        if membership.has_all:
            go_on()
        else:
            self._vectors.change(rank, rank, self._num_model_bytes, go_on, lambda: False)

    def _offer(self, rank: int) -> None:
        self._vectors.change(rank, rank, self._num_model_bytes, partial(self._join, rank))

    def _join(self, rank: int) -> None:
        self._memberships[rank] = membership = _Membership()
        come = partial(self._come, rank, membership)
        self._lists.change(rank, 0, self._list_bytes, come, partial(self._has_joined, rank, membership))
        if self._group_steps:
            self._end_step(rank)
        else:
            self._take(rank, membership)

    def _end_step(self, rank: int) -> None:
        now, step = self._queue.now(), self._num_steps[rank]
        if step < self._num_iterations:
            self.ends[step][rank] = now
        self._num_steps[rank] = step = step + 1
        self._num_behind -= step == self._num_iterations
        if self._num_behind:
            seconds = self._compute_seconds[step % self._num_iterations][rank]
            self._queue.at(now + seconds, partial(self._computed, rank))

    def _has_joined(self, rank: int, membership: _Membership) -> bool:
        """The last to do so is the leader, and gets what the others offer. One may stay out."""
        own_last = self._last_groups[rank]
        if (
            self._may_stay_out
            and self._forming
            and own_last is not None
            and all(self._last_groups[member] == own_last for member in self._forming)
        ):
            self._last_groups[rank] = None
            membership.has_all, membership.num_to_come = True, 1
            return True
        self._forming.append(rank)
        if len(self._forming) == self._group_size:
            *others, _ = self._forming
            self._forming = []
            for member in (rank, *others):
                self._last_groups[member] = self._num_groups
            self._num_groups += 1
            membership.has_all, membership.num_to_read = True, len(others)
            membership.num_to_come += len(others) - 1
            for other in others:
                self._vectors.change(
                    rank,
                    other,
                    self._num_model_bytes,
                    lambda: None,
                    partial(self._read, rank, membership, others),
                )
        return True

    def _read(self, rank: int, membership: _Membership, others: list[int]) -> bool:
        """Having got all, the leader puts the mean in their place."""
        membership.num_to_read -= 1
        if not membership.num_to_read:
            for other in others:
                theirs = self._memberships[other]
                assert theirs is not None
                written = partial(self._written, (rank, membership), (other, theirs))
                self._vectors.change(rank, other, self._num_model_bytes, written)
        return False

    def _written(self, *members: tuple[int, _Membership]) -> None:
        for member in members:
            self._come(*member)

    def _come(self, rank: int, membership: _Membership) -> None:
        membership.num_to_come -= 1
        if membership.is_awaited and not membership.num_to_come:
            self._take(rank, membership)


def _of(group_size: int, group_steps: int) -> Program:
    return lambda model, parameter_bytes, compute: preduce(
        model, sum(parameter_bytes), compute, group_size, group_steps
    )


VARIANTS = (
    Variant("P-Reduce(2)", "--algorithm preduce", _of(2, 1), demand=46.0, among_hosts=True),
    Variant("P-Reduce(2), 2 steps", "--algorithm preduce --group-steps 2", _of(2, 2), demand=54.0),
)
