"""Makes a whole host one worker (`--worker host`), whose ranks average their gradients before every local step.

This is the setting of LASGD and SGP in the LASGD paper, where a worker is a machine with several accelerators. (The
paper's WLASGD has one worker per accelerator.) The unchanged algorithm runs on the first rank of each host, the leader,
with a communicator that contains only the leaders. A step of host h, whose ranks are i, is:

    g_h <- sum_i b_i g_i / sum_i b_i         within the host, without queueing behind the network's all-reduces
    the leader's algorithm takes its step with g_h and sum_i b_i samples
    x_i <- x_h, on every rank                in the same way (`host_exchange.py`)

All ranks of a host therefore apply a synchronisation at the same local step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.batch_queue import Claimant
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.local_update import LocalUpdater
from pushreduce.algorithms.base.progress import Progress
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import GradientPayload
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator, HostGroup, HostSplit
from pushreduce.engine.host_exchange import HostExchange, exchange_for

if TYPE_CHECKING:
    from typing_extensions import Unpack


class _HostClaims:
    """The `Claimant` of a host, which gives each of its ranks equally many batches. The constructor is collective.

    A worker asks for batches only once it has received the previous ones, so at most one deal awaits `take_share`.
    """

    def __init__(self, host: HostGroup, own: Claimant) -> None:
        self._host, self._own = host, own
        self._needs = host.shared(host.size, torch.int64)
        self._deal = host.shared(3, torch.int64)  # Its first number, its end, and the end of all deals.
        self._taken_up_to = 0
        if host.rank == 0:
            self._deal[:2], self._deal[2] = 0, own.end

    @property
    def end(self) -> int:
        return int(self._deal[2])

    def publish_need(self) -> None:
        """Tells the leader if this rank has run out. Otherwise the leader's own queue stands for all."""
        self._needs[self._host.rank] = self._own.num_wanted(0)

    def num_wanted(self, num_steps: float) -> int:
        # A deal that has arrived in this step meets the needs that the ranks published before it.
        need = 0 if self._deal[1] > self._taken_up_to else int(self._needs.max())
        self.take_share()
        return self._host.size * max(self._own.num_wanted(num_steps), need)

    def receive(self, numbers: range, end: int) -> None:
        if numbers:
            self._deal[0], self._deal[1] = numbers.start, numbers.stop
        self._deal[2] = end

    def take_share(self) -> None:
        """Moves this rank's part of the leader's latest deal into its queue."""
        first, stop, end = self._deal.tolist()
        is_new, self._taken_up_to = stop > self._taken_up_to, stop
        self._own.receive(range(first + self._host.rank, stop if is_new else 0, self._host.size), end)


class HostWorker(Algorithm):
    """One rank of a host that acts as a single worker of an algorithm such as LASGD or SGP.

    After a step, all ranks of the host have the same `progress` and parameters. Only the leader counts the
    communication between hosts. A rank that is in `finish()` while others on its host still train contributes nothing
    and receives their updates. Besides the memory of the leader's algorithm, each rank needs one set of gradients.

    Args:
        model, optimizer, communicator: see `Algorithm`. Only a leader runs its optimizer.
        build: creates the algorithm among the hosts from the leaders' communicator, with the same model and optimizer.
        shared: see `Algorithm`. Each rank handles loss scaling and non-finite gradients itself, and contributes nothing
            if it skips a step. The algorithm from `build` does the clipping and records the algorithm's trace.

    Raises:
        ValueError: on all ranks, if the communicator was not started for host workers, if the ranks of a host cannot
            exchange data, or if the algorithm cannot be built.
    """

    settings: Any = None
    """The settings of the algorithm among the hosts. The checks of a script need them on all ranks."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        build: Callable[[Communicator], Algorithm],
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        split = self._algorithm_group.split_by_host(communicator)
        self._host, self.worker_of_rank = split.host, split.host_of_rank
        self._inner: Algorithm | None = None  # Only the leader has one.
        self._exchange: HostExchange | None = None  # Only a host with several ranks has one.
        self._claims: _HostClaims | None = None
        agree(communicator, self._make_exchange)  # This may fail on a single rank.
        agree(communicator, self._connect)
        self.has_own_pace = agree(communicator, lambda: self._build_inner(build, split))[0]
        own = self.worker_of_rank[communicator.rank]
        ranks = [rank for rank, worker in enumerate(self.worker_of_rank) if worker == own]
        self._record("worker", ranks=ranks)

    @property
    def active_updater(self) -> LocalUpdater:
        return (self._inner or self).updater

    @property
    def leaders(self) -> Communicator | None:
        """The communicator of the hosts' leaders, who alone hold the `common_state`. It is None on other ranks."""
        return self._inner.communicator if self._inner else None

    def gradients_in_exchange(self) -> list[torch.Tensor]:
        """Returns the gradients that every round overwrites. A leader's stay views of the sum until they are None."""
        if self._exchange is None:
            return []
        address = self._exchange.total.untyped_storage().data_ptr()
        gradients = (each.grad for each in self.parameters.parameters if each.grad is not None)
        return [
            each for each in gradients if not each.is_sparse and each.untyped_storage().data_ptr() == address
        ]

    def _make_exchange(self) -> None:
        """Creates the exchange for the gradients, the control counters and the leader's parameters."""
        if self._host.size > 1:
            self._gradients = GradientPayload(self)
            num_elements = self._gradients.num_elements + ControlCounters.LENGTH
            num_counters = num_elements - self.parameters.num_elements
            self._exchange = exchange_for(self.parameters)(
                self._host, self.parameters, num_elements, num_counters
            )

    def _connect(self) -> None:
        if self._exchange is not None:
            self._exchange.connect()
            self._leaders_progress = self._host.shared(4, torch.float64)
            # Each rank's entry is twice the number of rounds that it has started, plus 1 while it waits in `finish()`
            # for the next round.
            self._rounds_begun = self._host.shared(self._host.size, torch.int64)
            self._rounds_begun[self._host.rank] = 0

    def _build_inner(self, build: Callable[[Communicator], Algorithm], split: HostSplit) -> bool:
        """Returns whether this rank has built an algorithm that `has_own_pace`."""
        share = self._host.size / self.communicator.size  # Hosts may have different numbers of ranks.
        if split.leaders is None:
            self.progress = Progress(size=max(self.worker_of_rank) + 1, share=share)
            return False
        # The leaders' communicators are separate, but their all-reduces share one namespace.
        group_of(split.leaders).num_made = self.number
        self._inner = inner = build(split.leaders)
        inner.progress.share = share
        inner.relative_batch_size = self._host.size * split.leaders.size / self.communicator.size
        inner.updater.scaler = None  # The gradients are unscaled before they are summed.
        self.parameters, self.progress, self.stats = inner.parameters, inner.progress, inner.stats
        self.device_timer = inner.device_timer
        if self._exchange is not None:
            self._exchange.adopt(inner.parameters)
            # The earlier payload object would keep the parameters' old memory alive.
            self._gradients = GradientPayload(self)
        return inner.has_own_pace

    def deal_batches_to(self, claimant: Claimant) -> None:
        if self.has_own_pace and self._host.size > 1:
            claimant = self._claims = _HostClaims(self._host, claimant)
        if self._inner is not None:
            self._inner.deal_batches_to(claimant)

    # -- a step ----------------------------------------------------------------------------------------------------

    def _step(self, num_samples: int) -> None:
        self._take_round(num_samples if self.updater.unscale_and_check() else 0)
        self._num_steps += 1

    def _skip_step(self) -> None:
        """Takes part in the round without a gradient, because the host's other ranks wait for this one."""
        self._take_round(0)

    def _finish(self) -> Waits[None]:
        """Takes part in the rounds that the host's other ranks still start, and then in a final round without
        gradients.
        """
        has_ended = False
        while not has_ended:
            if self._exchange is not None:  # Their next round may belong to another algorithm.
                yield self._next_round()
            has_ended = self._take_round(0, finishing=True)

    def _next_round(self) -> Wait:
        """Returns a wait for another rank of the host to start a round. The leader does so once all wait here."""
        rounds, leads = self._rounds_begun, self._inner is not None
        rounds[self._host.rank] += 1
        own = int(rounds[self._host.rank])
        return Wait(lambda: bool((rounds > own).any()) or (leads and bool((rounds == own).all())))

    def _take_round(self, num_samples: int, *, finishing: bool = False) -> bool:
        """Takes one step of the host, or finishes if all its ranks are finishing. Returns whether they are."""
        counters = ControlCounters(num_samples, int(finishing), int(self._stop_wanted))
        if self._host.size > 1:
            self._rounds_begun[self._host.rank] += 1 if finishing else 2
        self._publish_needs(finishing=finishing)
        if self._host.size > 1:  # A single rank's gradient is already the exact mean.
            counters = self._add_up(counters)
        all_finishing = counters.finishing == self._host.size
        if self._inner is not None:
            self._lead(self._inner, counters, num_samples, all_finishing=all_finishing)
        self._follow()
        return all_finishing

    def _publish_needs(self, *, finishing: bool) -> None:
        """Tells the leader which batches this rank needs. The host's other ranks know by now that a round has begun."""
        if self._claims is not None:
            self._claims.publish_need()

    def _add_up(self, own: ControlCounters) -> ControlCounters:
        """Sums the ranks' payloads in the exchange, and returns the sum of their control counters."""
        exchange = self._exchange
        assert exchange is not None
        with self._timed("communication_seconds"):
            self._gradients.write(own.samples, exchange.row, exchange.counters[: -ControlCounters.LENGTH])
            own.write_to(exchange.counters[-ControlCounters.LENGTH :])
        with self._timed("blocked_seconds"):
            exchange.sum()
            return ControlCounters.sum_from(exchange.total_counters[-ControlCounters.LENGTH :], 1)

    def _lead(
        self, inner: Algorithm, counters: ControlCounters, own_samples: int, *, all_finishing: bool
    ) -> None:
        if counters.stop_wanted:
            inner.request_stop()
        if all_finishing:
            inner.finish()
            return
        if self._exchange is not None:
            with self._timed("communication_seconds"):
                contributions = self._exchange.total_counters[: -ControlCounters.LENGTH]
                self._gradients.read(own_samples, self._exchange.total, contributions)
        if counters.samples > 0:
            inner.step(counters.samples)
        else:
            inner.skip_step()
        if own_samples == 0 and self._exchange is not None:
            self._gradients.contributions.withdraw()

    def _follow(self) -> None:
        """Copies the leader's parameters and progress to all ranks of its host."""
        if self._exchange is None:
            return
        self._follow_progress()
        with self._timed("communication_seconds"):
            self._exchange.copy_from_leader(self.parameters.buffers)
        with self._timed("blocked_seconds"):
            num_bytes = sum(buffer.nbytes for buffer in self.parameters.buffers)
            self._host.barrier(num_bytes)  # After this barrier, the leader may change its parameters again.

    def _follow_progress(self) -> None:
        """Waits for the leader, and takes over its progress and this rank's part of its batches."""
        progress = self.progress
        if self._inner is not None:
            own = (progress.agreed_samples, progress.own_samples, progress.stop_requested, progress.share)
            self._leaders_progress.copy_(torch.tensor(own, dtype=torch.float64, device="cpu"))
        with self._timed("blocked_seconds"):
            self._host.barrier()
        if self._inner is None:
            agreed, own_samples, stop_requested, progress.share = self._leaders_progress.tolist()
            progress.agreed_samples, progress.own_samples = int(agreed), int(own_samples)
            progress.stop_requested = bool(stop_requested)
        if self._claims is not None:
            self._claims.take_share()

    @property
    def awaited(self) -> int | None:
        return self._inner.awaited if self._inner else None

    def can_assist(self, awaited: int) -> bool:
        return self._inner is not None and self._inner.can_assist(awaited)

    def assist(self) -> None:
        assert self._inner is not None
        self._inner.assist()

    def refuse_unreported_non_finite(self) -> None:
        super().refuse_unreported_non_finite()
        if self._inner is not None:
            self._inner.refuse_unreported_non_finite()

    def withdraw_stop(self) -> None:
        """See `Algorithm.withdraw_stop`."""
        super().withdraw_stop()
        if self._inner is not None:
            self._inner.withdraw_stop()

    # -- consensus and state ---------------------------------------------------------------------------------------

    @contextmanager
    def _parameters_averaged(self) -> Iterator[None]:
        if self._inner is not None:
            with self._inner._parameters_averaged():
                self._follow()
                yield
            return
        own = self.parameters.host_copies()
        self._follow()
        try:
            yield
        finally:
            self.parameters.restore(own)

    def _state(self) -> dict[str, Any]:
        # The state is the same as that of a single-process worker.
        return self._inner.state_dict() if self._inner else {}

    def _restore(self, state: dict[str, Any]) -> None:
        if self._inner is not None:
            self._inner.load_state_dict(state)

    def discard_state(self) -> None:
        if self._inner:
            self._inner.discard_state()

    def common_state(self) -> dict[str, torch.Tensor]:
        return self._inner.common_state() if self._inner else {}

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        if self._inner is not None:
            self._inner.begin_at(samples)

    def begin_from(self, state: dict[str, Any]) -> None:
        super().begin_from(state)
        if self._inner is not None:
            self._inner.begin_from(state)

    def close(self) -> None:
        super().close()
        if self._inner is not None:
            self._inner.close()
        if self._exchange is not None:
            self._exchange.close()
            self._exchange = None
