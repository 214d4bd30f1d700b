"""Makes a whole host one worker (`--worker host`), whose ranks average their gradients before every local step.

This is the setting of LASGD and SGP in the LASGD paper, where a worker is a machine with several accelerators. (The
paper's WLASGD has one worker per accelerator.) The unchanged algorithm runs on the first rank of each host, the leader,
with a communicator that contains only the leaders. All ranks of a host therefore apply a synchronisation at the same
local step.

A host has two parts that are independent of each other. `HostWeights` says how its ranks hold the weights, as replicas
or as shards. An `Assigner` divides the host's batches among them, and depends on whether the other hosts come and go.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol, Unpack

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.batch_queue import Claimant
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.base.local_update import LocalUpdater
from pushreduce.algorithms.base.progress import Progress
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.worker.host_weights import HostWeights, ReplicatedWeights
from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator, HostGroup, HostSplit


class Assigner(Protocol):
    """Passes the needs of a host's ranks to the leader's algorithm, and its batches to them. All ranks call it."""

    def publish_needs(self, *, finishing: bool) -> None:
        """Runs at the start of a round."""

    def take_share(self) -> None:
        """Moves this rank's part of the leader's latest assignment into its queue."""


class _HostClaims:
    """The `Assigner` and `Claimant` among fixed hosts. All ranks get equally many batches. Creating it is collective.

    A worker asks for batches only once it has the previous ones, so at most one assignment awaits `take_share`.
    """

    def __init__(self, host: HostGroup, own: Claimant) -> None:
        self._host = host
        self._own = own
        self._needs = host.shared(host.size, torch.int64)
        # This holds the assignment's first number, its end, and the end of all assignments.
        self._assignment = host.shared(3, torch.int64)
        self._taken_up_to = 0
        if host.rank == 0:
            self._assignment[:2] = 0
            self._assignment[2] = own.end

    @property
    def end(self) -> int:
        return int(self._assignment[2])

    def publish_needs(self, *, finishing: bool) -> None:
        """Tells the leader if this rank has run out. Otherwise the leader's own queue stands for all."""
        self._needs[self._host.rank] = self._own.num_wanted(0)

    def num_wanted(self, num_steps: float) -> int:
        # An assignment that has arrived in this step meets the needs that the ranks published before it.
        need = 0 if self._assignment[1] > self._taken_up_to else int(self._needs.max())
        self.take_share()
        return self._host.size * max(self._own.num_wanted(num_steps), need)

    def receive(self, numbers: range, end: int) -> None:
        if numbers:
            self._assignment[0] = numbers.start
            self._assignment[1] = numbers.stop
        self._assignment[2] = end

    def take_share(self) -> None:
        first, stop, end = self._assignment.tolist()
        is_new = stop > self._taken_up_to
        self._taken_up_to = stop
        self._own.receive(range(first + self._host.rank, stop if is_new else 0, self._host.size), end)


class HostWorker(Algorithm):
    """One rank of a host that acts as a single worker of an algorithm such as LASGD or SGP.

    After a step, all ranks of the host have the same `progress` and parameters. Only the leader counts the
    communication between hosts. Besides the memory of the leader's algorithm, each rank needs one set of gradients.

    Args:
        model, optimizer, communicator: see `Algorithm`. Only a leader runs its optimizer.
        build: creates the algorithm among the hosts from the leaders' communicator, with the same model and optimizer.
        weights: how the ranks hold the weights. By default, each has a replica.
        assigner: that of a job whose hosts come and go.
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
        *,
        weights: HostWeights | None = None,
        assigner: Assigner | None = None,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        split = self._algorithm_group.split_by_host(communicator)
        self._host = split.host
        self.worker_of_rank = split.host_of_rank
        self.weights = weights or ReplicatedWeights()
        self.assigner = assigner
        self.has_changing_peers = assigner is not None
        """Whether the other hosts come and go."""
        self._own_updater = self.updater
        self.updater = self.weights.updater or self.updater
        self._inner: Algorithm | None = None  # Only the leader has one.
        self._loss_divisor: int | None = None
        agree(communicator, lambda: self.weights.allocate(self, self._host))
        agree(communicator, self._connect)
        of_leader, *_ = agree(communicator, lambda: self._build_inner(build, split))
        self.has_own_pace, self.follows_shares, self.has_centre = of_leader
        own = self.worker_of_rank[communicator.rank]
        ranks = [rank for rank, worker in enumerate(self.worker_of_rank) if worker == own]
        self._record("worker", ranks=ranks)

    @property
    def active_updater(self) -> LocalUpdater:
        return self._inner.updater if self._inner else self._own_updater

    @property
    def inner(self) -> Algorithm | None:
        """The algorithm that runs among the hosts. Only a leader has one."""
        return self._inner

    @property
    def leaders(self) -> Communicator | None:
        """The communicator of the hosts' leaders, who alone hold the `common_state`. It is None on other ranks."""
        return self._inner.communicator if self._inner else None

    def _connect(self) -> None:
        self.weights.connect()
        if self._host.size > 1:
            self._leaders_progress = self._host.shared(4, torch.float64)

    def _build_inner(self, build: Callable[[Communicator], Algorithm], split: HostSplit) -> tuple[bool, ...]:
        """Returns `has_own_pace`, `follows_shares` and `has_centre` of the algorithm that this rank has built."""
        share = self._host.size / self.communicator.size  # Hosts may have different numbers of ranks.
        if split.leaders is None:
            self.progress = Progress(size=max(self.worker_of_rank) + 1, share=share)
            return False, False, False
        # The leaders' communicators are separate, but their all-reduces share one namespace.
        group_of(split.leaders).num_made = self.number
        self._inner = inner = build(split.leaders)
        inner.progress.share = share
        inner.relative_batch_size = self._host.size * split.leaders.size / self.communicator.size
        inner.updater.scaler = None  # The gradients are unscaled before they are summed.
        self.parameters = inner.parameters
        self.progress = inner.progress
        self.stats = inner.stats
        self.device_timer = inner.device_timer
        self.weights.adopt()
        return inner.has_own_pace, inner.follows_shares, inner.has_centre

    def weigh_by(self, shares: Sequence[float]) -> None:
        before = self.progress.share  # It is that of the host.
        super().weigh_by(shares)
        self.progress.share = before
        if self._inner is not None:
            of_hosts = [0.0] * self.progress.size
            for host, share in zip(self.worker_of_rank, shares, strict=True):
                of_hosts[host] += share
            self._inner.weigh_by(of_hosts)

    def deal_batches_to(self, claimant: Claimant) -> None:
        if self.assigner is None and self.has_own_pace and self._host.size > 1:
            claimant = self.assigner = _HostClaims(self._host, claimant)
        if self._inner is not None:
            self._inner.deal_batches_to(claimant)

    # -- a step ----------------------------------------------------------------------------------------------------

    def refuse_moved_parameters(self) -> None:
        self.weights.check_parameters()
        super().refuse_moved_parameters()

    def accumulating(self) -> AbstractContextManager[None]:
        with self._algorithm_group.lock:
            return self._inner.accumulating() if self._inner else nullcontext()

    def _take_divisor(self, num_samples: int, loss_divisor: int | None) -> None:
        self._loss_divisor = loss_divisor  # With shards, the factor depends on the other ranks' samples too.

    def _step(self, num_samples: int) -> None:
        self._take_round(num_samples)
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
            if (wait := self.weights.next_round()) is not None:
                yield wait
            has_ended = self._take_round(0, finishing=True)

    def _take_round(self, num_samples: int, *, finishing: bool = False) -> bool:
        """Takes one step of the host, or finishes if all its ranks are finishing. Returns whether they are."""

        def publish() -> None:
            if self.assigner is not None:
                self.assigner.publish_needs(finishing=finishing)

        own = ControlCounters(num_samples, int(finishing), int(self._stop_wanted))
        totals = self.weights.add_up(own, self._loss_divisor, publish)
        with self.weights.leading(totals):
            if self._inner is not None:
                self._lead(self._inner, totals)
        self._follow()
        return totals.finishing == self._host.size

    def _lead(self, inner: Algorithm, totals: ControlCounters) -> None:
        if totals.stop_wanted:
            inner.request_stop()
        if totals.finishing == self._host.size:
            inner.finish()
        elif totals.samples > 0:
            inner.step(totals.samples)
        else:
            inner.skip_step()

    def _follow(self) -> None:
        """Gives all ranks the leader's progress, batches and parameters. Then the leader may change them again."""
        if self._host.size > 1:
            self._follow_progress()
        if self.assigner is not None:
            self.assigner.take_share()
        self.weights.copy_from_leader()

    def _follow_progress(self) -> None:
        """Waits for the leader, and takes over its progress."""
        progress = self.progress
        if self._inner is not None:
            own = (progress.agreed_samples, progress.own_samples, progress.stop_requested, progress.share)
            self._leaders_progress.copy_(torch.tensor(own, dtype=torch.float64, device="cpu"))
        with self._timed("blocked_seconds"):
            self._host.barrier()
        if self._inner is None:
            agreed, own_samples, stop_requested, progress.share = self._leaders_progress.tolist()
            progress.agreed_samples = int(agreed)
            progress.own_samples = int(own_samples)
            progress.stop_requested = bool(stop_requested)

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
        """Cancels every rank's `request_stop`, also in the inner algorithm. See `Algorithm.withdraw_stop`."""
        super().withdraw_stop()
        if self._inner is not None:
            self._inner.withdraw_stop()

    # -- consensus and state ---------------------------------------------------------------------------------------

    def _parameters_averaged(self) -> AbstractContextManager[None]:  # type: ignore[override]
        of_leader = self._inner._parameters_averaged() if self._inner else nullcontext()
        return self.weights.averaged(of_leader, self._follow)

    def part_of_centre(self) -> torch.Tensor:
        return self._inner.part_of_centre() if self._inner else super().part_of_centre()

    def _state(self) -> dict[str, Any]:
        # The state is the same as that of a single-process worker.
        return self._inner.state_dict() if self._inner else {}

    def _restore(self, state: dict[str, Any]) -> None:
        with self.weights.restarting(self._follow, is_exact=True):
            if self._inner is not None:
                self._inner.load_state_dict(state)

    def discard_state(self) -> None:
        if self._inner:
            self._inner.discard_state()

    def common_state(self) -> dict[str, torch.Tensor]:
        return self._inner.common_state() if self._inner else {}

    def begin_at(self, samples: int) -> None:
        with self.weights.restarting(self._follow, is_exact=False):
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
        self.weights.close()
