"""Partial all-reduce (P-Reduce, Miao et al. 2021; the LASGD paper's section 6 asks for it): who is ready averages.

At its own pace worker i takes

    x_i <- x_i - gamma g(x_i)
    x_i <- mean of x_j over a group                         the first P workers that are ready, without a fixed graph

of which the sum over the group is conserved. A worker that is ready puts a snapshot s_i into its locked vector and
joins the group that is forming, a list in the memory of rank 0 (`forming.py`). The P-th to join is the group's leader:
it gets the others' snapshots and puts the mean in their place, while all of them take further steps. Then

    x_i <- x_i + mean - s_i

and the worker is ready again. Who would meet only those of its last group stays out, and is ready after its next step
(`forming.py`). Nobody waits for a worker that is in another group. In `finish()`, workers go on joining
as long as others may need them to fill a group; when none trains any more, who is in one that cannot fill leaves it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.families.asynchronous import AsyncAlgorithm
from pushreduce.algorithms.preduce.group_formation import FormingGroup
from pushreduce.algorithms.preduce.settings import PReduceSettings
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import Change, LockedVectors

if TYPE_CHECKING:
    from typing_extensions import Unpack


@dataclass
class _Membership:
    """Of the group that this worker has joined, or is about to."""

    num_changed: int
    """Changes of this rank's vector after which the mean is in it, where another is the leader."""
    joined: Change | None = None
    group: int = -1
    """Once it has joined; then -1: it stays out."""
    others: list[int] | None = None
    """Where this rank is the leader: the other members."""
    read: list[Change] = field(default_factory=list)
    num_read: int = 0
    written: list[Change] = field(default_factory=list)
    steps: int = 0
    """That this worker has taken since."""


class PReduce(AsyncAlgorithm):
    """Partial all-reduce; memory beside the model: s, the mean, and the vector that a leader reads.

    One worker alone is plain SGD.

    Args: those of `Algorithm`, and
        settings: P, and how late a mean may be.

    Raises:
        ValueError: fewer workers than a group has; or the MPI's windows cannot be used; on all ranks alike. In `step`:
            another algorithm of the process has steps that are not finished.
        FloatingPointError: in `step` and `finish`, on one rank: the mean of its group is not finite.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: PReduceSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self.settings = settings = settings or PReduceSettings()
        self._membership: _Membership | None = None
        self._has_taken = False  # since the last snapshot; then `_mean` holds mean - s
        self._forming: FormingGroup | None = None
        if communicator.size == 1:
            return
        if settings.group_size > communicator.size:
            raise ValueError(
                f"--group-size is {settings.group_size}, and there are {communicator.size} workers: take at most these"
            )
        self._sent = self.parameters.new_host_payload()  # s
        self._mean = self.parameters.new_host_payload()
        self._forming = FormingGroup(communicator, settings.group_size)
        self.trains_alone = True  # whoever could fill this rank's group may wait for it in another algorithm
        self._vectors: LockedVectors = communicator.open_vectors(self._sent.zero_())

    def _take_step(self, num_samples: int) -> Waits[None]:
        self._local_step(num_samples)
        if self._forming is None:
            return
        if self._membership is not None:
            self._membership.steps += 1
            if self._membership.steps >= self.settings.group_steps or self._has_averaged():
                yield from self._take()
        if self._membership is None:
            yield from self._join(self._forming)
            if self.settings.group_steps == 0:
                yield from self._take()

    @property
    def awaited(self) -> int | None:
        """A step waits for any ranks that fill its group."""
        return None if self._forming is None else 0

    def can_assist(self, awaited: int) -> bool:
        return self._membership is None or self._has_averaged()

    def assist(self) -> None:
        """Joins the group that is forming, without a local step since the last one."""
        assert self._forming is not None
        last_seen = self._sent + self._mean if self._has_taken else self._sent.clone()
        with self._deferred.collecting(self.parameters, last_seen.to(self.parameters.device)):
            if self._membership is not None:
                self._run(self._take())
            self._run(self._join(self._forming))

    # -- a group ---------------------------------------------------------------------------------------------------

    def _join(self, forming: FormingGroup) -> Waits[None]:
        """s <- x, for the leader to read; and this rank becomes a member of the group that is forming."""
        sent, rank = self._sent, self.communicator.rank
        with self._timed("communication_seconds"):
            self.parameters.copy_to(sent)
        self._has_taken = False

        def offer(vector: torch.Tensor) -> bool:
            vector.copy_(sent)
            return True

        self._record("begin", exchange=self._num_exchanges)
        offered = self._vectors.change(rank, offer)
        yield from self._wait_for([offered])  # in memory of its own
        membership = _Membership(num_changed=offered.number + 3)  # this, the leader's get, and its put

        def has_joined(group: int, members: list[int]) -> None:
            membership.group = group
            if len(members) == self.settings.group_size:
                self._lead(membership, [member for member in members if member != rank])

        membership.joined = forming.join(has_joined)
        self._membership = membership

    def _lead(self, membership: _Membership, others: list[int]) -> None:
        """mean <- (s + the others' s_j) / P, which is put where they offered them. It is called under a lock."""
        mean, vectors = self._mean, self._vectors
        mean.copy_(self._sent)
        membership.others = others

        def get(vector: torch.Tensor) -> bool:
            mean.add_(vector)
            membership.num_read += 1
            if membership.num_read == len(others):
                mean.div_(self.settings.group_size)
                membership.written = [vectors.change(other, put) for other in others]
            return False

        def put(vector: torch.Tensor) -> bool:
            vector.copy_(mean)
            return True

        membership.read = [vectors.change(other, get) for other in others]

    def _has_averaged(self) -> bool:
        membership = self._membership
        assert membership is not None
        assert membership.joined is not None
        if not membership.joined.done():
            return False
        if membership.group < 0:
            return True
        if membership.others is None:
            return self._vectors.num_changed >= membership.num_changed
        has_read = all(change.done() for change in membership.read) and len(membership.written) > 0
        return has_read and all(change.done() for change in membership.written)

    def _take(self) -> Waits[None]:
        """x <- x + mean - s"""
        membership = self._membership
        assert membership is not None
        if not self._has_averaged():
            with self._timed("blocked_seconds"):
                yield from self._counters.wait(self._has_averaged)
        if membership.group < 0:
            self._end_without_group()
            return
        mean = self._mean
        if membership.others is None:

            def receive(vector: torch.Tensor) -> bool:
                mean.copy_(vector)
                return False

            yield from self._wait_for([self._vectors.change(self.communicator.rank, receive)])
        else:
            self.stats.messages += len(membership.others)
            self.stats.bytes_sent += len(membership.others) * mean.nbytes
        with self._timed("communication_seconds"), torch.no_grad():
            if not math.isfinite(float(mean.sum())):
                raise FloatingPointError(
                    f"the mean of rank {self.communicator.rank}'s group in its step {self._step_number} is not finite: "
                    "look for another rank's first error"
                )
            self.parameters.add_(mean.sub_(self._sent).to(self.parameters.device))
        self._has_taken = True
        self._record("take", exchange=self._num_exchanges, group=membership.group)
        self.stats.distributions["group_steps"][membership.steps] += 1
        self._num_exchanges += 1
        self._membership = None

    # -- the end ---------------------------------------------------------------------------------------------------

    def _drain(self) -> Waits[None]:
        """Not here: a group may need further members to fill."""
        yield from ()

    def _until_all_finish(self) -> Waits[None]:
        """Joins groups that those who still train may wait in; at last leaves the one that cannot fill."""
        counters, forming = self._counters, self._forming
        while forming is not None and not (counters.all_finishing and self._membership is None):
            if self._membership is None:
                yield from counters.wait(lambda: counters.some_train or counters.all_finishing)
                if not counters.all_finishing:
                    yield from self._join(forming)
            else:
                yield from counters.wait(lambda: counters.all_finishing or self._has_averaged())
                if self._has_averaged() or not (yield from self._has_left(forming)):
                    yield from self._take()
        yield from super()._until_all_finish()

    def _has_left(self, forming: FormingGroup) -> Waits[bool]:
        """Leaves the group, if it is still forming."""
        leaving = forming.leave()
        yield from self._wait_for([leaving.change])
        if leaving.was_member:
            self._end_without_group()
        return leaving.was_member

    def _end_without_group(self) -> None:
        self._record("leave", exchange=self._num_exchanges)
        self._num_exchanges += 1
        self._membership = None

    def close(self) -> None:
        super().close()
        if self._forming is not None:
            self._vectors.free()
            self._forming.free()
