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
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.host_network import HostNetwork
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.torch_distributed.communicator import time_limit_seconds
from pushreduce.engine.membership.algorithm import ChangingRounds, Data
from pushreduce.engine.membership.description import Sharded, shared_buffers

T = TypeVar("T")
_MAX_UNITS = 64


def connect(hosts: str) -> HostNetwork:
    """Raises UsageError if the list of hosts or the secret does not suit."""
    from pushreduce.communication.encrypted.network import EncryptedNetwork  # Other jobs need no gRPC.

    return EncryptedNetwork(hosts)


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

    def keep_share(self, share: float, num_steps: float, steps_of_deal: float) -> tuple[int, list[int]]:
        """Returns how many further batches this rank wants for that many steps, and those that it gives up.

        Near the end of the run, it keeps only its `share` of the rest, and those that no host could use sooner.
        """
        wanted, returned = self.num_wanted(num_steps), list[int]()
        if share < len(self.numbers) + wanted:
            num_kept = math.ceil(max(share, self.batches_in(steps_of_deal)))
            if len(self.numbers) > num_kept + 1 and self.numbers[num_kept + 1] < self.end_of_run:
                returned = [self.numbers.pop() for _ in range(len(self.numbers) - num_kept)]
            wanted = max(math.ceil(share) - len(self.numbers), self.num_wanted(0))
        return wanted, returned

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
    reserve: tuple[float, float, float]
    """The arguments of `LiveQueue.keep_share`."""
    is_stopping: bool
    num_left_out: int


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
            raise UsageError("hosts can join only Local SGD at its own pace: choose the algorithm auto")
        self.leader: ChangingRounds | None = None
        """The algorithm, on the host's first rank."""
        self._model, self._ranks, self._settings, self._hosts = model, communicator, settings, hosts
        self._optimizer, self.queue = optimizer, LiveQueue()
        self.has_joined = self.is_stopping = False
        """The second says that the run must stop, so that no rank may wait for the other hosts."""
        self.generation = 0
        """It grows whenever the host starts again from the job's model."""
        self._leaders_generation = self._num_dealt = self._num_left_out = 0
        self._reserve = math.inf, 2.0, 0.0
        self._dealt: frozenset[int] = frozenset()
        account_of(communicator).bytes_by_process = lambda: 0

    def build_leader(self, sharded: Sharded | None, shared: Shared, alone: Communicator) -> ChangingRounds:
        """Creates `leader`. Raises ValueError if the list of hosts or the secret does not suit."""
        network = connect(self._hosts) if isinstance(self._hosts, str) else self._hosts()
        self.leader = leader = ChangingRounds(
            self._model,
            self._optimizer,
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
        own, queue.used = (queue.used, *queue.keep_share(*self._reserve), finishing and queue.has_ended), []
        used, wanted, returned, have_ended = zip(*self._among_ranks(own), strict=True)
        if leader is not None:
            leader.used_batches += [each for its in used for each in its]
            leader.num_batches_wanted, leader.has_all_batches = len(wanted) * max(wanted), all(have_ended)
            if freed := {each for its in returned for each in its}:
                leader.give_back(freed)
                self._dealt -= freed

    def _among_ranks(self, value: T) -> list[T]:
        return self._ranks.allgather(value) if self._ranks.size > 1 else [value]

    def _deal(self, leader: ChangingRounds) -> _Deal:
        is_void, self._leaders_generation = leader.generation != self._leaders_generation, leader.generation
        new, self._dealt = leader.batches - (frozenset() if is_void else self._dealt), leader.batches
        return _Deal(
            is_void,
            sorted(new - leader.skipped),
            leader.end_of_deals,
            leader.has_last_deal,
            (leader.fair_share / self._ranks.size, leader.reserve_steps, leader.steps_of_deal),
            leader.is_stopping,
            leader.num_left_out,
        )

    def take_share(self) -> None:
        deal = self._among_ranks(self._deal(self.leader) if self.leader else None)[0]
        assert deal is not None
        queue, ranks, self.is_stopping = self.queue, self._ranks, deal.is_stopping
        self.generation += deal.is_void
        if deal.is_void and ranks.size > 1:
            broadcast_tensors(ranks, shared_buffers(self._model), "joined.buffers")
        if deal.num_left_out != self._num_left_out:  # The momentum would repeat the huge step.
            self._num_left_out = deal.num_left_out
            for state in (each for part in parts_of(self._optimizer) for each in part.state.values()):
                if isinstance(momentum := state.get("momentum_buffer"), torch.Tensor):
                    momentum.zero_()
        own = deal.batches[(ranks.rank - self._num_dealt) % ranks.size :: ranks.size]
        self._num_dealt += len(deal.batches)
        if deal.is_void or own:
            queue.numbers = deque(sorted([*(() if deal.is_void else queue.numbers), *own]))
        queue.end, queue.is_complete, self._reserve = deal.end, deal.is_complete, deal.reserve
