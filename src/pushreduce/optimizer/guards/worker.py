"""One rank's algorithm, together with the guards that keep it and the user's script from overriding each other."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.initial_model import keeping
from pushreduce.algorithms.base.rank_local import unwrapped
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.algorithms.worker.coordinator import RESTART, Coordinator
from pushreduce.algorithms.worker.optimizer_broadcast import broadcast_optimizer_state, without_local
from pushreduce.algorithms.worker.restoring import LoadedState
from pushreduce.algorithms.worker.sharding import is_sharded
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.launch import is_under_ddp
from pushreduce.optimizer.collectives.sync_batchnorm import synchronise_batchnorm
from pushreduce.optimizer.guards import ddp, final_consensus
from pushreduce.optimizer.guards.clipping import DeferredClipping
from pushreduce.optimizer.guards.consensus import adapters_unmerged
from pushreduce.optimizer.guards.drift import DriftCheck, average_replicas
from pushreduce.optimizer.guards.early_average import AverageInBackward
from pushreduce.optimizer.guards.guard import Drain, Guard
from pushreduce.optimizer.guards.known_parameters import KnownParameters
from pushreduce.optimizer.guards.parameters import ParameterSample, refuse_sharded, warn_of_uncovered
from pushreduce.optimizer.guards.replicated import ReplicaGuard
from pushreduce.optimizer.guards.restart import Report
from pushreduce.optimizer.guards.script_worker import ScriptWorker
from pushreduce.optimizer.guards.sharded import ShardGuard
from pushreduce.optimizer.guards.unfreezing import follow_optimizer
from pushreduce.optimizer.guards.updates import Updates
from pushreduce.optimizer.model_state.schedule_free import training_weights


class GuardedWorker(ScriptWorker):
    """The worker of a user's script, which runs a list of guards (`guard.py`). The constructor is collective."""

    def __init__(
        self,
        coordinator: Coordinator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        build: Callable[[list[nn.Parameter]], Algorithm],
    ) -> None:
        self.has_sampler = False
        self._averages_in_step = False
        self.has_dropped_step = False
        """Whether the last step was dropped, because the other ranks had lost it in a restart."""
        self.at_drain: Callable[[], None] = lambda: None
        """Called on all ranks at the end of every drain."""
        self.around_drain: Callable[[], AbstractContextManager[None]] = nullcontext
        """Returns a context for every drain, including one that another worker has asked for."""
        self._weights = ShardGuard(self) if is_sharded(model) else ReplicaGuard(self)
        for other in workers_of(coordinator):
            # A forecast can be retracted only while the parameters are in its worker's buffer.
            is_taken = not set(other.parameters).isdisjoint(model.parameters())
            if is_taken and other.algorithm.forecasts and not other.is_in_consensus:
                coordinator.barrier("DistributedOptimizer()", drains=[other.algorithm.number])
        super().__init__(coordinator, model, optimizer, build)
        for other in workers_of(self.coordinator):
            if other is not self and not set(self.parameters).isdisjoint(other.parameters):
                other._retire()
        algorithm = self.algorithm
        if self.sharded is None:  # Otherwise each rank's state belongs to its own shards.
            with without_local(model, optimizer):
                broadcast_optimizer_state(
                    algorithm.communicator, optimizer, always=algorithm.replicas_are_identical
                )
        ddp.register(self, model)
        if coordinator.communicator.size > 1:
            has_layers = synchronise_batchnorm(model, coordinator, algorithm.parameters.device)
            if has_layers and self.early_average is None:
                warnings.warn(
                    "SyncBatchNorm makes all ranks wait for each other twice per layer and step, which this "
                    "algorithm is meant to avoid: plain BatchNorm or GroupNorm is faster",
                    stacklevel=3,
                )

    @property
    def counts_own_steps(self) -> bool:
        return self.algorithm.has_own_pace and self.has_stepped and self.live is None

    # -- the start and the end -------------------------------------------------------------------------------------

    def _retire(self) -> None:
        """Ends this worker, because a later one has moved its parameters into another buffer."""
        self.is_superseded = True
        self.loaded = None
        self.drift = None
        if not self.is_in_consensus:
            self.coordinator.barrier("DistributedOptimizer()", drains=[self.algorithm.number])
        self.close()

    def _start(self, parameters: list[nn.Parameter]) -> None:
        communicator = self.coordinator.communicator
        build_on_all(communicator, partial(super()._start, parameters))
        algorithm = self.algorithm
        self.coordinator.members[algorithm.number] = self
        self.early_average = algorithm if isinstance(algorithm, EarlyAverage) else None
        self.known = KnownParameters(algorithm)
        self.passes.watch(self.parameters)
        self.drift = None
        if algorithm.replicas_are_identical and communicator.size > 1:
            name = f"drift.{algorithm.number}"
            sample = ParameterSample(algorithm.parameters)
            repair = partial(average_replicas, communicator, algorithm.parameters, name)
            self.drift = DriftCheck(communicator, sample, name, algorithm.name_of, repair)
        has_peers = algorithm.progress.size > 1 or self.live is not None
        self._has_own_weights = has_peers and not algorithm.holds_shared_weights
        if algorithm.holds_shared_weights:
            final_consensus.note_consensus(self.model)
        self._guard_gradients()
        self._of_weights = self._weights.begin()

    def _guard_gradients(self) -> None:
        """Creates the guards that depend on when the gradients are averaged."""
        early = self.early_average
        is_like_ddp = False
        self._averaging = None
        if early is not None:
            early.averages_early &= not self._averages_in_step
            is_like_ddp = early.averages_early and self.averages_after_backward
            # The method is looked up at each call, because a benchmark wraps it in a timer.
            self._averaging = AverageInBackward(self, early, lambda: self.average_gradients())
        self._clipping = None if is_like_ddp or self.drift is None else DeferredClipping(self.algorithm)
        self.updates = Updates(
            self.algorithm, self.drift, is_averaged_in_backward=is_like_ddp, passes=self.passes
        )

    @property
    def _guards(self) -> list[Guard]:
        guards = self._averaging, *self._of_weights, self._clipping, self.updates
        return [guard for guard in guards if guard is not None]

    def average_in_step(self) -> None:
        """Keeps `backward()` from averaging, because only the step knows a gradient's weight. All ranks call it."""
        self._averages_in_step = True
        if self.early_average is not None:
            for guard in self._guards:
                if guard not in self._of_weights:
                    guard.close()
            self._guard_gradients()

    def forget_clipping(self) -> None:
        """Drops the script's request to clip the mean gradient of the coming step."""
        if self._clipping is not None:
            self._clipping.request = None

    def _stop(self) -> None:
        for guard in self._guards:
            guard.close()
        self.passes.watch(())
        super()._stop()
        self.coordinator.members.pop(self.algorithm.number)

    def close(self) -> None:
        """Releases the algorithm's resources. All ranks must call it, and a second call does nothing."""
        if not self.is_closed:
            with self.coordinator.lock:
                self.coordinator.barrier("close()")
                super().close()
            ddp.unregister(self)

    def refuse_closed(self) -> None:
        if self.is_superseded:
            raise RuntimeError(
                "the optimizer has been closed, because a later DistributedOptimizer took some of its parameters: if "
                "two optimizers share parameters, wrap only the one that has them all"
            )
        if self.is_closed:
            raise RuntimeError("the optimizer has been closed: make another DistributedOptimizer")

    # -- changes to the set of parameters --------------------------------------------------------------------------

    def rebuild(self, parameters: list[nn.Parameter]) -> None:
        if self.algorithm.has_outdated_parameters():
            self._claim_parameters()
            parameters = self.known.wanted(parameters)
        clipping = self._clipping
        with keeping(self.known.buffers()):
            super().rebuild(parameters)
        self.coordinator.stopwatch.skip_stats_of(self.algorithm)
        if clipping is not None and self._clipping is not None:
            self._clipping.continue_from(clipping)

    def parameters_with(self, names: Collection[str]) -> list[nn.Parameter]:
        """Returns the parameters to synchronise, including the named ones even if they are still frozen."""
        return self.known.wanted(
            parameter for name, parameter in unwrapped(self.model).named_parameters() if name in names
        )

    # -- steps -----------------------------------------------------------------------------------------------------

    def step(self, num_samples: int | None, *, loss_divisor: int | None = None, weight: float = 1.0) -> None:
        self.refuse_closed()
        with self.coordinator.lock:
            if not self.has_stepped:
                self._check_first_step()
                account_of(self.coordinator.communicator).begin("training")
            follow_optimizer(self, in_step=True)
            self._restart_if_needed()
            guards = [guard for guard in self._guards if guard.acts_in_steps]
            for guard in guards:
                guard.before_step()
            self.has_stepped = True
            self.has_dropped_step = self._weights.steps_to_skip > 0
            if self.has_dropped_step:
                self._weights.steps_to_skip -= 1
                return
            with self.coordinator.stepping(self.algorithm, "step()"):
                super().step(num_samples, loss_divisor=loss_divisor, weight=weight)
            for guard in reversed(guards):
                guard.after_step()
            if self._clipping is None and self.drift is not None and not self.can_average:
                # The ranks have given up averaging in `backward()`, so only the step can clip their mean.
                self._clipping = DeferredClipping(self.algorithm)
            if num_samples is not None and self._has_own_weights:
                final_consensus.note_step(self.model, self.algorithm)

    def average_gradients(self, samples_of_step: int = 0) -> None:
        """Averages the gradients now, if the algorithm can and has not done so yet. See `EarlyAverage`."""
        if self.can_average:
            follow_optimizer(self, in_step=True)
        early = self.early_average
        if early is not None and early.averages_early and not early.is_averaged and not self.is_in_consensus:
            with self.coordinator.lock, self.keeping_books():
                self._restart_if_needed()
                with self.coordinator.stepping(self.algorithm, "backward()"), torch.no_grad():
                    early.average_gradients(samples_of_step)

    @property
    def can_average(self) -> bool:
        """Whether the algorithm can average the gradients before the step."""
        return self.early_average is not None and self.early_average.averages_early

    @property
    def has_mean_gradient(self) -> bool:
        """Whether `.grad` holds the mean over the ranks."""
        return self.early_average is not None and self.early_average.is_averaged

    def keeping_books(self) -> AbstractContextManager[None]:
        """Returns a context whose time counts as pushreduce's own. A GPU goes on computing in that time."""
        return self.coordinator.stopwatch.keeping_books(self.algorithm.parameters.device)

    def _check_first_step(self) -> None:
        if self.sharded is not None:  # Its model has been checked already.
            return
        refuse_sharded(self.model)  # A trainer may have sharded it after the optimizer was made.
        self.conventions.check_first_step(self.algorithm)
        covered = {
            parameter
            for worker in workers_of(self.coordinator)
            for parameter in parameters_of(worker.optimizer)
        }
        if not is_under_ddp():  # There, a further optimizer becomes known only when it steps.
            warn_of_uncovered(self.algorithm, covered)

    # -- drains ----------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Drains the algorithm. All ranks must call it."""
        if self.is_superseded:
            return
        self.refuse_closed()
        if self.is_in_consensus:
            raise RuntimeError("finish() was called inside consensus(): leave consensus() first")
        follow_optimizer(self, in_step=False)
        algorithms = [worker.algorithm for worker in workers_of(self.coordinator)]
        with self._weights.finishing(), adapters_unmerged(self), training_weights(algorithms):
            self.coordinator.barrier("finish()", drains=[self.algorithm.number])
        if getattr(getattr(self.algorithm, "settings", None), "drain_gives_consensus", False):
            final_consensus.note_consensus(self.model)

    def request_restart(self) -> None:
        """Makes the algorithm restart at the next step or drain, from the parameters as they are then."""
        self.loaded = (self.loaded or LoadedState())._replace(own=None)

    def _restart_if_needed(self) -> None:
        if not self.is_in_consensus and self._weights.needs_restart():
            self.coordinator.barrier(RESTART, drains=[self.algorithm.number])

    @contextmanager
    def draining(self, *, may_defer: bool) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(self.around_drain())
            for guard in self._guards:
                stack.enter_context(guard.draining(may_defer=may_defer))
            yield

    def report(self) -> Report | None:
        return self._weights.report

    def after_drain(self, reports: Sequence[Report | None], steps_behind: int, *, defers: bool) -> None:
        drain = Drain(reports, steps_behind, defers, self.loaded, self.other_loaded_places)
        self.loaded = self.loaded_places = None
        self._weights.after_drain(drain)
        self._reassign()
        self.at_drain()

    def consensus(self, *averages: object) -> AbstractContextManager[None]:
        """Returns a context in which the model is the consensus model. All ranks enter it, and it may be nested."""
        self.refuse_closed()
        final_consensus.note_consensus(self.model)
        return self._timed_consensus(averages)

    @contextmanager
    def _timed_consensus(self, averages: Sequence[object]) -> Iterator[None]:
        stopwatch = self.coordinator.stopwatch
        with (
            stopwatch.during("bookkeeping"),
            self._weights.consensus(averages),
            stopwatch.during("evaluation"),
        ):
            yield


def workers_of(coordinator: Coordinator) -> list[GuardedWorker]:
    """Returns the open workers, in the order in which they were created."""
    return [member for member in coordinator.members.values() if isinstance(member, GuardedWorker)]


def refuse_unsupported_sharding(
    coordinator: Coordinator, model: nn.Module, optimizer: torch.optim.Optimizer
) -> None:
    """Raises UsageError for other sharding than FSDP2's, and for a sharded model beside another optimizer."""
    if not is_sharded(model):
        refuse_sharded(model, *parts_of(optimizer))
    others = [worker.model for worker in workers_of(coordinator)]
    if others and any(map(is_sharded, [model, *others])):
        raise UsageError(
            "a sharded model cannot train beside another DistributedOptimizer: close() that one first, or wrap a list "
            "of all optimizers in one"
        )
