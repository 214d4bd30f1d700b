"""The ranks of a host that may come and go. They form one worker, and divide its batches among them."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from typing import NamedTuple, TypeVar

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.batch_queue import BatchQueue
from pushreduce.algorithms.base.shares import has_batch_statistics
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.torch_distributed.communicator import time_limit_seconds
from pushreduce.communication.torch_distributed.live.network import LiveNetwork
from pushreduce.engine.membership.algorithm import ChangingRounds, Data
from pushreduce.engine.membership.description import Sharded, shared_buffers

T = TypeVar("T")
_MAX_UNITS = 64


def rows_per_unit(global_batch_size: int) -> int:
    """Hosts that divide a batch are dealt units of this size, because the ledger lists every one of them."""
    return math.ceil(global_batch_size / _MAX_UNITS)


def units_of_rank(global_batch_size: int, algorithm: Algorithm) -> int:
    """Returns the units of this rank's next step. They follow its host's share of the present hosts' total speed."""
    unit, min_rows = rows_per_unit(global_batch_size), 1 + has_batch_statistics(algorithm.model)
    rows = global_batch_size * (algorithm.progress.share or 1.0) / algorithm.communicator.size
    return max(round(rows / unit), math.ceil(min_rows / unit))


class LiveQueue(BatchQueue):
    """One rank's batches. Those of a lost host arrive late, so a new number may be below one that was drawn."""

    def __init__(self) -> None:
        super().__init__(0, 1)
        self.numbers, self.end = deque(), 0
        self.end_of_run = math.inf
        self.is_complete = self.has_ended = False
        """Whether no other host has a batch of the run left, and whether this rank has had its last one."""
        self.used: list[int] = []

    def awaits_deal(self, before: float) -> bool:
        if self.has_batch(before):
            return False
        if before == math.inf:
            return True
        return not self.is_complete if before >= self.end_of_run else not self.numbers

    def mark_used(self, number: int) -> None:
        self.used.append(number)

    def pass_over(self, end: float) -> None:
        self.has_ended = end >= self.end_of_run and self.is_complete

    def deal_again(self, ranks: Communicator) -> None:
        """Does nothing, because no host waits for another in a drain."""


class _Deal(NamedTuple):
    is_void: bool
    """Whether the host has started again from the job's model, so that the ranks' batches and buffers are outdated."""
    batches: list[int]
    end: int
    is_complete: bool
    reserve_steps: float
    is_stopping: bool


class LiveHost:
    """One rank's `Dealer` on a host that may come and go. The constructor is collective among the host's ranks.

    Args:
        communicator: the ranks of this host.
        hosts: the user's list of hosts, or a function that returns the network.

    Raises:
        ValueError: on all ranks, if they are on several hosts, or if the settings do not suit.
    """

    def __init__(
        self,
        model: nn.Module,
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
            raise UsageError("hosts can join only Local SGD at its own pace: choose the algorithm auto")
        self.leader: ChangingRounds | None = None
        """The algorithm, on the host's first rank."""
        self._model, self._ranks, self._settings, self._hosts = model, communicator, settings, hosts
        self.queue = LiveQueue()
        self.has_joined = self.is_stopping = False
        """The second says that the run must stop, so that no rank may wait for the other hosts."""
        self.generation = 0
        """It grows whenever the host starts again from the job's model."""
        self._leaders_generation, self._reserve_steps, self._num_dealt = 0, 2.0, 0
        self._dealt: frozenset[int] = frozenset()
        account_of(communicator).bytes_by_process = lambda: 0

    def build_leader(
        self, optimizer: torch.optim.Optimizer, sharded: Sharded | None, shared: Shared, alone: Communicator
    ) -> ChangingRounds:
        """Creates `leader`. Raises ValueError if the list of hosts or the secret does not suit."""
        network = LiveNetwork(self._hosts) if isinstance(self._hosts, str) else self._hosts()
        self.leader = leader = ChangingRounds(
            self._model,
            optimizer,
            alone,
            self._settings,
            network,
            time_limit_seconds=time_limit_seconds(),
            sharded=sharded,
            **shared,
        )
        if self._ranks.is_real:
            shutdown.before_shut_down(leader.close, first=True)
        rounds = leader.rounds
        account_of(self._ranks).bytes_by_process = lambda: rounds.bytes_sent
        return leader

    def share_out(self, data: Data, job: Mapping[str, str]) -> None:
        """Makes the rounds deal batches. All ranks call it before the host joins. See `HostNetwork.start` for `job`."""
        assert not self.has_joined
        self.queue.end_of_run = data.end
        if self.leader is not None:
            self.leader.data, self.leader.job = data, dict(job)

    def publish_needs(self, *, finishing: bool) -> None:
        self.has_joined |= not finishing
        queue, leader = self.queue, self.leader
        if queue.end_of_run == math.inf:
            return
        own, queue.used = (
            (queue.used, queue.num_wanted(self._reserve_steps), finishing and queue.has_ended),
            [],
        )
        used, wanted, have_ended = zip(*self._among_ranks(own), strict=True)
        if leader is not None:
            leader.used_batches += [each for its in used for each in its]
            leader.num_batches_wanted, leader.has_all_batches = len(wanted) * max(wanted), all(have_ended)

    def _among_ranks(self, value: T) -> list[T]:
        return self._ranks.allgather(value) if self._ranks.size > 1 else [value]

    def _deal(self, leader: ChangingRounds) -> _Deal:
        is_void, self._leaders_generation = leader.generation != self._leaders_generation, leader.generation
        new, self._dealt = leader.batches - (frozenset() if is_void else self._dealt), leader.batches
        return _Deal(
            is_void,
            sorted(new),
            leader.end_of_deals,
            leader.has_last_deal,
            leader.reserve_steps,
            leader.is_stopping,
        )

    def take_share(self) -> None:
        deal = self._among_ranks(self._deal(self.leader) if self.leader else None)[0]
        assert deal is not None
        queue, ranks, self.is_stopping = self.queue, self._ranks, deal.is_stopping
        self.generation += deal.is_void
        if deal.is_void and ranks.size > 1:
            broadcast_tensors(ranks, shared_buffers(self._model), "joined.buffers")
        own = deal.batches[(ranks.rank - self._num_dealt) % ranks.size :: ranks.size]
        self._num_dealt += len(deal.batches)
        if deal.is_void or own:
            queue.numbers = deque(sorted([*(() if deal.is_void else queue.numbers), *own]))
        queue.end, queue.is_complete, self._reserve_steps = deal.end, deal.is_complete, deal.reserve_steps
