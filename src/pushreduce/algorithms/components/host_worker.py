"""A host as one worker: its ranks average their gradients before every local step of an algorithm among hosts.

The paper's LASGD and SGP, where a worker is a machine with several accelerators (`--worker host`; its WLASGD has a
worker for each of them). The algorithm itself, its page as it is, runs on the first rank of every host, the leader, and
on a communicator of the leaders only. A step of host h, with the ranks i of h:

    g_h <- sum_i b_i g_i / sum_i b_i         past Horovod's queue: in memory that the ranks share, or by NCCL on GPUs
    the leader's algorithm takes its step with g_h and sum_i b_i samples
    x_i <- x_h, on every rank                likewise (`host_exchange.py`)

So all ranks of a host apply a synchronisation at the same local step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.local_update import LocalUpdater
from pushreduce.algorithms.base.progress import Progress
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import GradientPayload
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.components.host_exchange import HostExchange, exchange_for
from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator, HostSplit

if TYPE_CHECKING:
    from typing_extensions import Unpack


class HostWorker(Algorithm):
    """One rank of a host that is a worker of LASGD or SGP.

    Every rank of the host has the same `progress` and parameters after a step; counters of communication between hosts
    are the leader's. A rank that is in `finish()` while others of its host take steps contributes nothing and takes
    their updates. Memory beside the leader's algorithm: a set of gradients a rank.

    Args:
        model, optimizer, communicator: this rank's, as for `Algorithm`; the optimizer is used on leaders only.
        build: makes the algorithm of the hosts on the leaders' communicator, around the same model and optimizer.
        shared: as for `Algorithm`. A scaler, and what is done where a gradient is not finite, are each rank's own, and
            a rank whose step is left out contributes nothing; clipping and the trace of the algorithm are `build`'s.

    Raises:
        ValueError: on all ranks alike, where start-up was not told of host workers, nothing can be exchanged inside a
            host, or the algorithm cannot be built.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        build: Callable[[Communicator], Algorithm],
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self._algorithm_group.hosts = split = self._algorithm_group.hosts or communicator.split_by_host()
        self._host, self.worker_of_rank = split.host, split.host_of_rank
        self._inner: Algorithm | None = None  # the leader's
        self._exchange: HostExchange | None = None  # of a host with several ranks
        agree(communicator, self._make_exchange)  # where one rank may fail alone
        agree(communicator, self._connect)
        agree(communicator, lambda: self._build_inner(build, split))
        own = self.worker_of_rank[communicator.rank]
        ranks = [rank for rank, worker in enumerate(self.worker_of_rank) if worker == own]
        self._record("worker", ranks=ranks)

    @property
    def active_updater(self) -> LocalUpdater:
        return (self._inner or self).updater

    def _make_exchange(self) -> None:
        """For payloads of gradients and tallies, and the leader's parameters."""
        if self._host.size > 1:
            self._gradients = GradientPayload(self)
            num_elements = self._gradients.num_elements + ControlCounters.LENGTH
            self._exchange = exchange_for(self.parameters)(self._host, self.parameters, num_elements)

    def _connect(self) -> None:
        if self._exchange is not None:
            self._exchange.connect()
            self._leaders_progress = self._host.shared(3, torch.int64)
            # By rank: twice the rounds that it has begun, and one more where it waits in `finish()` for the next.
            self._rounds_begun = self._host.shared(self._host.size, torch.int64)
            self._rounds_begun[self._host.rank] = 0

    def _build_inner(self, build: Callable[[Communicator], Algorithm], split: HostSplit) -> None:
        share = self._host.size / self.communicator.size  # hosts may have different numbers of ranks
        if split.leaders is None:
            self.progress = Progress(size=max(self.worker_of_rank) + 1, share=share)
            return
        # Leaders' communicators are apart, but the names of their averages are not.
        group_of(split.leaders).num_made = self.number
        self._inner = inner = build(split.leaders)
        inner.progress.share = share
        inner.updater.scaler = None  # gradients are unscaled before they are added up
        self.parameters, self.progress, self.stats = inner.parameters, inner.progress, inner.stats
        if self._exchange is not None:
            self._exchange.adopt(inner.parameters)
            # The first would keep what the parameters were in before.
            self._gradients = GradientPayload(self)

    # -- a step ----------------------------------------------------------------------------------------------------

    def _step(self, num_samples: int) -> None:
        self._take_round(num_samples if self.updater.unscale_and_check() else 0)
        self._num_steps += 1

    def _skip_step(self) -> None:
        """The other ranks of the host need this one's part, without a gradient."""
        self._take_round(0)

    def _finish(self) -> Waits[None]:
        """Takes part in the rounds that others of this host still begin, then in one without a gradient of any."""
        has_ended = False
        while not has_ended:
            if self._exchange is not None:  # the next that they begin may be another algorithm's
                yield self._next_round()
            has_ended = self._take_round(0, finishing=True)

    def _next_round(self) -> Wait:
        """For another rank of the host to begin it; the leader does, once all wait here."""
        rounds, leads = self._rounds_begun, self._inner is not None
        rounds[self._host.rank] += 1
        own = int(rounds[self._host.rank])
        return Wait(lambda: bool((rounds > own).any()) or (leads and bool((rounds == own).all())))

    def _take_round(self, num_samples: int, *, finishing: bool = False) -> bool:
        """One step of the host, or, where all its ranks are finishing, the end. Returns whether they are."""
        told = ControlCounters(num_samples, int(finishing), int(self._stop_wanted))
        if self._host.size > 1:  # one rank's gradient is the mean as it is, bit for bit
            self._rounds_begun[self._host.rank] += 1 if finishing else 2
            told = self._add_up(told)
        all_finishing = told.finishing == self._host.size
        if self._inner is not None:
            self._lead(self._inner, told, num_samples, all_finishing=all_finishing)
        self._follow()
        return all_finishing

    def _add_up(self, own: ControlCounters) -> ControlCounters:
        """Leaves the payloads' sum in the exchange; returns that of the tallies."""
        exchange = self._exchange
        assert exchange is not None
        with self._timed("communication_seconds"):
            self._gradients.write(own.samples, exchange.row[: -ControlCounters.LENGTH])
            own.write_to(exchange.row[-ControlCounters.LENGTH :])
        with self._timed("blocked_seconds"):
            exchange.sum()
            return ControlCounters.sum_from(exchange.total[-ControlCounters.LENGTH :], 1)

    def _lead(
        self, inner: Algorithm, told: ControlCounters, own_samples: int, *, all_finishing: bool
    ) -> None:
        if told.stop_wanted:
            inner.request_stop()
        if all_finishing:
            inner.finish()
            return
        if self._exchange is not None:
            with self._timed("communication_seconds"):
                self._gradients.read(own_samples, self._exchange.total[: -ControlCounters.LENGTH])
        if told.samples > 0:
            inner.step(told.samples)
        else:
            inner.skip_step()
        if own_samples == 0 and self._exchange is not None:
            self._gradients.contributions.withdraw()

    def _follow(self) -> None:
        """The leader's parameters and progress on all ranks of its host."""
        if self._exchange is None:
            return
        progress = self.progress
        if self._inner is not None:
            own = (progress.agreed_samples, progress.own_samples, int(progress.stop_requested))
            self._leaders_progress.copy_(torch.tensor(own))
        with self._timed("blocked_seconds"):
            self._host.barrier()
        if self._inner is None:
            agreed, own_samples, stop_requested = self._leaders_progress.tolist()
            progress.agreed_samples, progress.own_samples = agreed, own_samples
            progress.stop_requested = bool(stop_requested)
        with self._timed("communication_seconds"):
            self._exchange.hand_on(self.parameters.buffers)
        with self._timed("blocked_seconds"):
            num_bytes = sum(buffer.nbytes for buffer in self.parameters.buffers)
            self._host.barrier(num_bytes)  # from here on the leader's are its own again

    @property
    def awaited(self) -> int | None:
        return self._inner.awaited if self._inner else None

    def can_assist(self, awaited: int) -> bool:
        return self._inner is not None and self._inner.can_assist(awaited)

    def assist(self) -> None:
        assert self._inner is not None
        self._inner.assist()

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
        own = [buffer.clone() for buffer in self.parameters.buffers]
        self._follow()
        try:
            yield
        finally:
            for buffer, kept in zip(self.parameters.buffers, own, strict=True):
                buffer.copy_(kept)

    def _state(self) -> dict[str, Any]:
        return self._inner.state_dict() if self._inner else {}  # the worker's, as of a process that is one

    def _restore(self, state: dict[str, Any]) -> None:
        if self._inner is not None:
            self._inner.load_state_dict(state)

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        if self._inner is not None:
            self._inner.begin_at(samples)

    def close(self) -> None:
        super().close()
        if self._inner is not None:
            self._inner.close()
        if self._exchange is not None:
            self._exchange.close()
            self._exchange = None
