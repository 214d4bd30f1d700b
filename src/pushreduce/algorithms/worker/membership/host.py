"""The ranks of a host that may come and go. They form one worker, and divide its batches among them."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.batch_queue import BatchQueue
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.worker.join_facts import Data
from pushreduce.algorithms.worker.membership.algorithm import ChangingRounds
from pushreduce.algorithms.worker.membership.description import Sharded, shared_buffers
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.torch_distributed.communicator import time_limit_seconds


def connect(hosts: str) -> HostNetwork:
    """Raises UsageError if the list of hosts or the secret does not suit."""
    from pushreduce.communication.encrypted.network import EncryptedNetwork  # Other jobs need no gRPC.

    return EncryptedNetwork(hosts)


class LiveQueue(BatchQueue):
    """One rank's batches. Those of a lost host arrive late, so a new number may be below one that was drawn."""

    def __init__(self) -> None:
        super().__init__(0, 1)
        self.numbers = deque()
        self.end = 0
        self.end_of_run = math.inf
        self.is_complete = False
        """Whether no other host has a batch of the run left."""
        self.has_ended = False
        """Whether this rank has had its last batch of the run."""
        self.used: list[int] = []

    def awaits_assignment(self, before: float) -> bool:
        if self.has_batch(before):
            return False
        if before == math.inf:
            return True
        if before >= self.end_of_run:
            return not self.is_complete
        return not self.numbers

    def keep_share(self, share: float, num_steps: float, reassignment_steps: float) -> tuple[int, list[int]]:
        """Returns how many further batches this rank wants for that many steps, and those that it gives up.

        Near the end of the run, it keeps only its `share` of the rest, and those that no host could use sooner.
        """
        wanted = self.num_wanted(num_steps)
        released = list[int]()
        if share < len(self.numbers) + wanted:
            num_kept = math.ceil(max(share, self.batches_in(reassignment_steps)))
            if len(self.numbers) > num_kept + 1 and self.numbers[num_kept + 1] < self.end_of_run:
                released = [self.numbers.pop() for _ in range(len(self.numbers) - num_kept)]
            wanted = max(math.ceil(share) - len(self.numbers), self.num_wanted(0))
        return wanted, released

    def mark_used(self, number: int) -> None:
        self.used.append(number)

    def move_past(self, end: float) -> None:
        self.has_ended = end >= self.end_of_run and self.is_complete

    def reassign(self, ranks: Communicator) -> None:
        """Does nothing, because no host waits for another in a drain."""


class _Update(NamedTuple):
    """The leader's message to the ranks of its host after a step."""

    has_restarted: bool
    """Whether the host has restarted from the job's model, so that the ranks' batches and buffers are outdated."""
    batches: list[int]
    end: int
    is_complete: bool
    reserve: tuple[float, float, float]
    """The arguments of `LiveQueue.keep_share`."""
    is_stopping: bool
    num_rejected: int
    num_hosts: int


class LiveHost:
    """One rank's `Assigner` on a host that may come and go. The constructor is collective among the host's ranks.

    Args:
        communicator: the ranks of this host.
        hosts: the user's list of hosts, or a function that returns the network.

    Raises:
        ValueError: on all ranks, if they are on several hosts, or if the settings do not suit.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: object,
        hosts: str | Callable[[], HostNetwork],
    ) -> None:
        if max(communicator.allgather(communicator.local_size < communicator.size)):
            raise UsageError(
                "hosts that join a job are started one by one, but these ranks are on several: start each host by "
                "itself, with torchrun --standalone"
            )
        if not isinstance(settings, LocalSGDSettings) or settings.pace != "own":
            raise UsageError("hosts can join only Local SGD at its own pace: choose the algorithm streaming")
        self.leader: ChangingRounds | None = None
        """The algorithm, on the host's first rank."""
        self._model = model
        self._ranks = communicator
        self._settings = settings
        self._hosts = hosts
        self._optimizer = optimizer
        self.queue = LiveQueue()
        self.num_hosts = 1
        self.has_joined = False
        self.is_stopping = False
        """Whether the run must stop, so that no rank may wait for the other hosts."""
        self.generation = 0
        """The number of times that the host has restarted from the job's model."""
        self._leaders_generation = 0
        self._num_distributed = 0
        self._num_rejected = 0
        self._reserve = math.inf, 2.0, 0.0
        self._distributed: frozenset[int] = frozenset()
        account_of(communicator).bytes_by_process = lambda: 0

    def build_leader(self, sharded: Sharded | None, shared: Shared, alone: Communicator) -> ChangingRounds:
        """Creates `leader`. Raises ValueError if the list of hosts or the secret does not suit."""
        network = connect(self._hosts) if isinstance(self._hosts, str) else self._hosts()
        leader = ChangingRounds(
            self._model,
            self._optimizer,
            alone,
            self._settings,
            network,
            time_limit_seconds=time_limit_seconds(),
            sharded=sharded,
            **shared,
        )
        self.leader = leader
        if self._ranks.is_real:
            leader.folder = Path(".pushreduce").absolute()
            shutdown.before_shut_down(leader.close, first=True)
        rounds = leader.rounds
        account_of(self._ranks).bytes_by_process = lambda: rounds.bytes_sent
        return leader

    def share_out(self, data: Data, job: Mapping[str, str]) -> None:
        """Makes the rounds assign batches. All ranks call it before joining. See `HostNetwork.start` for `job`."""
        assert not self.has_joined
        self.queue.end_of_run = data.end
        if self.leader is not None:
            self.leader.data = data
            self.leader.job = dict(job)

    def publish_needs(self, *, finishing: bool) -> None:
        self.has_joined |= not finishing
        queue = self.queue
        leader = self.leader
        if queue.end_of_run == math.inf:
            return
        num_wanted, surplus = queue.keep_share(*self._reserve)
        own = (queue.used, num_wanted, surplus, finishing and queue.has_ended)
        queue.used = []
        used, wanted, released, have_ended = zip(*self._among_ranks(own), strict=True)
        if leader is not None:
            leader.step_log.used_batches += [group for its in used for group in its]
            leader.assignment.num_wanted = len(wanted) * max(wanted)
            leader.assignment.has_ended = all(have_ended)
            if freed := {number for its in released for number in its}:
                leader.assignment.release(freed)
                self._distributed -= freed

    def _among_ranks[T](self, value: T) -> list[T]:
        return self._ranks.allgather(value) if self._ranks.size > 1 else [value]

    def _next_update(self, leader: ChangingRounds) -> _Update:
        assignment = leader.assignment
        has_restarted = assignment.generation != self._leaders_generation
        self._leaders_generation = assignment.generation
        new = assignment.batches - (frozenset() if has_restarted else self._distributed)
        self._distributed = assignment.batches
        share = assignment.fair_share(leader.data.end) if leader.data else math.inf
        return _Update(
            has_restarted,
            sorted(new - leader.rejections.skipped),
            assignment.first_unassigned,
            assignment.is_final,
            (share / self._ranks.size, assignment.reserve_steps, assignment.reassignment_steps),
            leader.is_stopping,
            leader.rejections.count,
            leader.num_hosts,
        )

    def take_share(self) -> None:
        update = self._among_ranks(self._next_update(self.leader) if self.leader else None)[0]
        assert update is not None
        queue = self.queue
        ranks = self._ranks
        self.num_hosts = update.num_hosts
        self.is_stopping = update.is_stopping
        self.generation += update.has_restarted
        if update.has_restarted and ranks.size > 1:
            broadcast_tensors(ranks, shared_buffers(self._model), "joined.buffers")
        if update.num_rejected != self._num_rejected:  # The momentum would repeat the huge step.
            self._num_rejected = update.num_rejected
            for state in (number for part in parts_of(self._optimizer) for number in part.state.values()):
                if isinstance(momentum := state.get("momentum_buffer"), torch.Tensor):
                    momentum.zero_()
        own = update.batches[(ranks.rank - self._num_distributed) % ranks.size :: ranks.size]
        self._num_distributed += len(update.batches)
        if update.has_restarted or own:
            queue.numbers = deque(sorted([*(() if update.has_restarted else queue.numbers), *own]))
        queue.end = update.end
        queue.is_complete = update.is_complete
        self._reserve = update.reserve
