"""One rank's algorithm, together with the checks that keep it and the user's script from overriding each other."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.initial_model import keeping
from pushreduce.algorithms.base.rank_local import rank_local_tensors, unwrapped
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.engine.collectives.coordinator import RESTART, Coordinator, without_autograd
from pushreduce.engine.collectives.sync_batchnorm import synchronise_batchnorm
from pushreduce.engine.guards import ddp
from pushreduce.engine.guards.backward_hook import BackwardHook
from pushreduce.engine.guards.carry_over import (
    Places,
    carry_over,
    places_in,
    restart_from_other_parameters,
)
from pushreduce.engine.guards.clipping import DeferredClipping
from pushreduce.engine.guards.consensus import checksums_of_frozen, share_further_averages, visit
from pushreduce.engine.guards.conventions import Conventions
from pushreduce.engine.guards.drift import DriftCheck
from pushreduce.engine.guards.parameters import (
    check_norm_limits,
    refuse_extreme_values,
    refuse_sharded,
    warn_of_decisions_by_gradient,
    warn_of_uncovered,
)
from pushreduce.engine.guards.rank_local import refuse_only_local, without_local
from pushreduce.engine.guards.replaced_weights import replaced_weights_of
from pushreduce.engine.guards.restart import (
    LoadedState,
    Report,
    broadcast_optimizer_state,
    is_needed,
    restart,
)
from pushreduce.engine.guards.unfreezing import KnownParameters, move_to_consensus
from pushreduce.engine.guards.updates import Updates
from pushreduce.engine.model_state.held_entries import HeldEntries
from pushreduce.engine.model_state.masked_gradients import MaskedGradients
from pushreduce.engine.model_state.merged_adapters import unmerged
from pushreduce.engine.model_state.schedule_free import training_weights
from pushreduce.engine.worker import Worker, unfrozen


class GuardedWorker(Worker):
    """The worker of a user's script. The constructor is collective."""

    def __init__(
        self,
        coordinator: Coordinator,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        build: Callable[[list[nn.Parameter]], Algorithm],
    ) -> None:
        self.coordinator, self._model, self._optimizer = coordinator, model, optimizer
        self.is_in_consensus = self._is_superseded = self.has_sampler = False
        self.loaded: LoadedState | None = None
        self.drift: DriftCheck | None = None
        self._deferred: DeferredChange | None = None
        self._report: Report | None = None
        self._written: list[torch.Tensor] = []
        self._has_stepped = False
        self._checksum_at_restart: int | None = None
        self.frozen_checksums: dict[torch.Tensor, int] = {}
        """They show `consensus()` which frozen parameters this rank has changed."""
        self.shared_averages: Sequence[object] = ()
        """The arguments of the `consensus()` that is in progress."""
        self._steps_to_skip = 0
        self.consensus_seconds = 0.0
        """The time that the script's own code has spent inside `consensus()`."""
        self.at_drain: Callable[[], None] = lambda: None
        """Called on all ranks at the end of every drain."""
        self.at_growth: Callable[[], None] = lambda: None
        """Called on all ranks when training continues with further parameters."""
        self.loaded_places: Places | None = None
        """The parameters for which `loaded` was saved, if it says so."""
        refuse_only_local(model, optimizer)
        self.conventions = Conventions(model)
        with self.conventions.noting_overwritten(coordinator.communicator.rank):
            super().__init__(self._claim_parameters(), build)
        for other in workers_of(self.coordinator):
            if other is not self and not set(self.parameters).isdisjoint(other.parameters):
                other._retire()
        algorithm = self.algorithm
        self._share_optimizer_state()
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
    def model(self) -> nn.Module:
        """The script's model."""
        return self._model

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The script's optimizer."""
        return self._optimizer

    @property
    def has_loaded_state(self) -> bool:
        return self.loaded is not None

    @property
    def syncs_after_backward(self) -> bool:
        return not self._is_accumulating and self.conventions.requires_gradient_sync()

    def of_same_model(self) -> list[GuardedWorker]:
        """Returns this worker and the others that were created for the same model."""
        return [each for each in workers_of(self.coordinator) if each._model is self._model]

    # -- the start and the end -------------------------------------------------------------------------------------

    def _claim_parameters(self) -> list[nn.Parameter]:
        """Returns the model's trainable parameters, except those that stay with earlier workers.

        The first worker of a model takes all of them. A later worker takes its optimizer's parameters from the first.
        """
        own, of_others = set(parameters_of(self._optimizer)), rank_local_tensors(self._model)
        for other in workers_of(self.coordinator):
            if not own.isdisjoint(other.parameters) and own.isdisjoint(parameters_of(other._optimizer)):
                other._give_up(own)
            if own.isdisjoint(other.parameters):
                of_others.update(other.parameters)
        return [each for each in self._model.parameters() if each.requires_grad and each not in of_others]

    def _share_optimizer_state(self) -> None:
        algorithm = self.algorithm
        with without_local(self._model, self._optimizer):
            broadcast_optimizer_state(
                algorithm.communicator, self._optimizer, always=algorithm.replicas_are_identical
            )

    def _give_up(self, unwanted: set[nn.Parameter]) -> None:
        # A state that was loaded before training is for the parameters that remain.
        waiting, self.loaded = (None, self.loaded) if self._has_stepped else (self.loaded, None)
        self.finish()
        self.rebuild([each for each in self.parameters if each not in unwanted])
        self.loaded = waiting

    def _retire(self) -> None:
        """Ends this worker, because a later one has moved its parameters into another buffer."""
        self._is_superseded, self.loaded, self._deferred, self.drift = True, None, None, None
        if not self.is_in_consensus:
            self.coordinator.meet("DistributedOptimizer()", drains=[self.algorithm.number])
        self.close()

    def _start(self, parameters: list[nn.Parameter]) -> None:
        communicator = self.coordinator.communicator
        build_on_all(communicator, partial(super()._start, parameters))
        algorithm = self.algorithm
        self.coordinator.members[algorithm.number] = self
        flat, is_alone = algorithm.parameters, communicator.size == 1
        self.early_average = algorithm if isinstance(algorithm, EarlyAverage) else None
        self._has_outer_step = getattr(getattr(algorithm, "settings", None), "outer", "none") != "none"
        self._replaced = (
            replaced_weights_of(flat, watches_rows=self._has_outer_step)
            if self.early_average is None
            else None
        )
        self._has_checked_values = False
        self.held, self._masked = HeldEntries(flat.parameters), MaskedGradients(algorithm)
        self.drift = None
        self._clipping: DeferredClipping | None = None
        self._hooks: list[BackwardHook] = []
        self.known = KnownParameters(algorithm)
        if algorithm.replicas_are_identical and not is_alone:
            self.drift = DriftCheck(communicator, flat, f"drift.{algorithm.number}", algorithm.name_of)
            early = self.early_average
            can_wait = communicator.can_wait_in_backward
            if early is None or not (early.averages_early and can_wait):
                self._clipping = DeferredClipping(algorithm)
            if early is not None and (early.averages_early or early.sends_tentatively) and can_wait:
                calls = early.before_accumulating, self._after_gradient, self._after_backward
                self._hooks = [BackwardHook(flat.parameters, algorithm.number, *calls), self._watch_frozen()]
            if early is not None and self.coordinator.direct is not None:
                early.gather_async = self.coordinator.direct.gather_async
        is_like_ddp = bool(self._hooks) and self._clipping is None
        self.updates = Updates(algorithm, self.drift, is_averaged_in_backward=is_like_ddp)

    def _stop(self) -> None:
        super()._stop()
        self.coordinator.members.pop(self.algorithm.number)
        self.updates.close()
        for hook in self._hooks:
            hook.remove()
        if self._clipping is not None:
            self._clipping.close()

    def close(self) -> None:
        """Releases the algorithm's resources. All ranks must call it, and a second call does nothing."""
        if not self.is_closed:
            with self.coordinator.lock:
                self.coordinator.meet("close()")
                self._apply_deferred_change()
                super().close()
            ddp.unregister(self)

    def refuse_closed(self) -> None:
        if self._is_superseded:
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
        if clipping is not None and self._clipping is not None:
            self._clipping.request = clipping.request

    def parameters_with(self, names: Collection[str]) -> list[nn.Parameter]:
        """Returns the parameters to synchronise, including the named ones even if they are still frozen."""
        return self.known.wanted(
            each for name, each in unwrapped(self._model).named_parameters() if name in names
        )

    def _has_state_of_other_parameters(self) -> bool:
        """Returns whether `loaded` was saved while other parameters of this model were synchronised."""
        if self.loaded is None or self.loaded_places is None:
            return False
        own, names = places_in(self.algorithm), dict(unwrapped(self._model).named_parameters())
        is_renamed = self.loaded_places.keys() - names.keys() and [*own.values()] == [
            *self.loaded_places.values()
        ]
        return own != self.loaded_places and not is_renamed

    def _follow_optimizer(self, *, in_step: bool) -> None:
        if self.is_in_consensus or not self.algorithm.has_outdated_parameters():
            return
        if in_step or not self.known.has_foreign():  # The script may be about to wrap a larger model.
            with self.coordinator.lock, without_autograd():
                self._replace_algorithm()
            if self.coordinator.communicator.size > 1:
                synchronise_batchnorm(self._model, self.coordinator, self.algorithm.parameters.device)

    def _replace_algorithm(self) -> None:
        """Replaces the algorithm by one for the parameters that the optimizer trains now. It is collective."""
        previous, wanted = self.algorithm, self.known.wanted()
        # A state that was saved after such a change waits for the new algorithm.
        waiting = self.loaded if self._has_state_of_other_parameters() else None
        its_places = self.loaded_places if waiting else None
        if waiting is not None:
            self.loaded = waiting._replace(samples=None, own=None, common=None)
        elif self.loaded is not None:  # The run that saved it went through the next drain with it.
            self.coordinator.meet(RESTART, drains=[self.algorithm.number])
        self.known.agree_on(wanted, self.coordinator)
        own_weights = [(each, each.to("cpu", copy=True)) for each in wanted if waiting is not None]
        state, common, places = previous.state_dict(), previous.common_state(), places_in(previous)
        state.pop("outer_weights", None)  # They begin anew, and need not outlive their algorithm.
        master_weights, has_grown = self.updates.master_weights, not set(wanted) <= set(self.parameters)
        move_to_consensus(previous)
        self.rebuild(wanted)
        if type(self.algorithm) is type(previous):  # Before its first step, auto may choose another.
            carry_over(self.algorithm, state, common, places)
            self.updates.master_weights = master_weights
        for parameter, values in own_weights:
            parameter.data.copy_(values)
        self.loaded, self.loaded_places = waiting, its_places
        if has_grown and waiting is None:
            self.at_growth()

    def _watch_frozen(self) -> BackwardHook:
        """Returns a hook for a backward pass that reaches only parameters which have just been unfrozen."""

        def at_end() -> None:
            if self.algorithm.has_outdated_parameters():
                self._after_backward()

        frozen = [
            each
            for each in self._model.parameters()
            if type(each) is nn.Parameter
            and each.is_floating_point()
            and not (each.requires_grad or each.is_inference())
        ]
        with unfrozen(frozen):
            return BackwardHook(frozen, self.algorithm.number, lambda: False, lambda _: None, at_end)

    # -- steps -----------------------------------------------------------------------------------------------------

    def step(self, num_samples: int | None, *, loss_divisor: int | None = None) -> None:
        self.refuse_closed()
        with self.coordinator.lock:
            if not self._has_stepped:
                self._check_first_step()
                account_of(self.coordinator.communicator).begin("training")
            self._follow_optimizer(in_step=True)
            self._restart_if_needed()
            if not self._has_checked_values:  # Auto may have replaced the algorithm.
                self._check_values()
            if self._replaced is not None:
                if self._has_outer_step:
                    self._replaced.warn_of_untrained(self.algorithm.name_of)
                self._replaced.note_write()
                self.held.before_step(sample_has_changed=self._replaced.has_seen_write)
            self._masked.before_step()
            self._has_stepped = True
            if self._steps_to_skip > 0:
                self._steps_to_skip -= 1
                return
            if self._clipping is not None:
                self._clipping.before_step()
            self.conventions.apply_to(self.algorithm)
            with self.coordinator.stepping(self.algorithm, "step()"), self.updates.stepping():
                super().step(num_samples, loss_divisor=loss_divisor)
            if self._replaced is not None:
                self._replaced.note_step()
                self.held.after_step()

    def draw_batch(self, batch_at: Callable[[int], list[int]], before: float) -> list[int]:
        """Returns the samples of the batch that `await_batch(before)` has promised, given those of each number."""
        self.batch_queue.mark_used(number := self.batch_queue.draw())
        return batch_at(number)

    def average_gradients(self) -> None:
        """Averages the gradients now, if the algorithm can and has not done so yet."""
        if self.early_average is not None and self.early_average.averages_early:
            self._follow_optimizer(in_step=True)
        early = self.early_average
        if early is not None and early.averages_early and not early.is_averaged and not self.is_in_consensus:
            with self.coordinator.lock:
                self._restart_if_needed()
                self.conventions.apply_to(self.algorithm)
                with self.coordinator.stepping(self.algorithm, "backward()"), torch.no_grad():
                    early.average_gradients()

    def _after_gradient(self, index: int) -> None:
        # A loaded state restarts the algorithm when the pass ends, which would discard what has been sent.
        may_send = self.syncs_after_backward and not self.is_in_consensus and self.loaded is None
        if may_send and self.early_average is not None:
            self.early_average.after_accumulating(index)

    def _after_backward(self) -> None:
        if self.syncs_after_backward and self.is_in_consensus and self.coordinator.communicator.rank > 0:
            warnings.warn(  # Rank 0 may be computing a saliency map alone.
                "backward() inside consensus() gives each rank its own gradients: average them with pushreduce.mean(), "
                "or use no_sync() if that is intended",
                stacklevel=1,
            )
        if self.syncs_after_backward:
            self.average_gradients()

    def _check_values(self) -> None:
        self._has_checked_values = True
        check_norm_limits(self.algorithm, has_outer_step=self._has_outer_step)
        refuse_extreme_values(self.algorithm)
        has_mean = self.early_average is not None and self.early_average.averages_early
        if not has_mean and self.coordinator.communicator.size > 1:
            warn_of_decisions_by_gradient(self._model)
        if not (self.frozen_checksums or self.algorithm.replicas_are_identical):
            self.frozen_checksums = checksums_of_frozen(self._model.parameters())

    def _check_first_step(self) -> None:
        refuse_sharded(self._model)  # a trainer may have sharded it after the optimizer was made
        self.conventions.check_first_step(self.algorithm)
        covered = {
            each for worker in workers_of(self.coordinator) for each in parameters_of(worker._optimizer)
        }
        warn_of_uncovered(self.algorithm, covered)

    # -- drains ----------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Drains the algorithm. All ranks must call it."""
        if self._is_superseded:
            return
        self.refuse_closed()
        if self.is_in_consensus:
            raise RuntimeError("finish() was called inside consensus(): leave consensus() first")
        self._follow_optimizer(in_step=False)
        with self._unmerged(), training_weights(each.algorithm for each in workers_of(self.coordinator)):
            self.coordinator.meet("finish()", drains=[self.algorithm.number])

    def request_restart(self) -> None:
        """Makes the algorithm restart at the next step or drain, from the parameters as they are then."""
        self.loaded = (self.loaded or LoadedState())._replace(own=None)

    def _apply_deferred_change(self) -> None:
        if self._deferred is not None:
            self._deferred.apply()
            self._deferred = None

    def _must_restart(self, *, in_step: bool = False) -> bool:
        if self._is_superseded:
            return False
        # The script may have assigned `parameter.data`, as `model.to()` does.
        has_moved = self.algorithm.parameters.reclaim()
        self._apply_deferred_change()
        if self.loaded is not None:
            return True
        if self._replaced is None or (in_step and not has_moved and self._replaced.can_skip_check()):
            return False
        return self._replaced.are_replaced()

    def _restart_if_needed(self) -> None:
        if not self.is_in_consensus and (
            self._must_restart(in_step=True) or self.coordinator.restart_is_requested()
        ):
            self.coordinator.meet(RESTART, drains=[self.algorithm.number])

    @contextmanager
    def draining(self, *, may_defer: bool) -> Iterator[None]:
        """Keeps accumulated gradients, and weights that the script has loaded, from being changed by a drain."""
        flat, replaced = self.algorithm.parameters, self._replaced
        self._report, self._written = None, []
        must_restart = self._must_restart()
        self.held.note_zeros(sample_has_new_zeros=replaced is not None and replaced.have_new_zeros())
        # Without a step since the last drain, there is no local update that could carry a small write.
        if replaced is not None and not (self.algorithm.is_in_flight or self._is_superseded):
            must_restart = must_restart or replaced.are_changed()
        if must_restart:
            has_state, (samples, own, _) = self.loaded is not None, self.loaded or LoadedState()
            is_loaded = has_state or (replaced is not None and replaced.are_loaded())
            self._report = Report(
                flat.checksum(), is_loaded or not self._has_stepped, has_state, samples, own is not None
            )
            # Delayed updates would never arrive if a script reloads its present state after every step.
            is_stuck = (
                self._report.checksum == self._checksum_at_restart
                and replaced is not None
                and not replaced.are_changed()
            )
            self._written = [] if is_stuck else flat.host_copies()
            if replaced is not None and not self._report.is_deliberate:
                replaced.note_write()  # a write that comes in every step must not cause a drain in every step
        self.held.before_drain()
        self._deferred = DeferredChange(flat) if may_defer else None
        # The drain may apply gradients that are in flight, which belong to the state from before the load.
        keeps_state = bool(self._written) and self.loaded is not None and self.algorithm.is_in_flight
        state = (
            {key: copy.deepcopy(each) for key, each in self._optimizer.state.items()} if keeps_state else None
        )
        with (
            self._setting_gradients_aside(self._optimizer),
            self.known.earlier_groups(),
        ):
            yield
        if state is not None:
            self._optimizer.state.clear()
            self._optimizer.state.update(state)
        if self.early_average is not None:
            self.early_average.after_finish()

    def report(self) -> Report | None:
        return self._report

    def after_drain(self, reports: Sequence[Report | None], steps_behind: int, *, defers: bool) -> None:
        self._steps_to_skip = 0
        places, self.loaded_places = (
            self.loaded_places if self._has_state_of_other_parameters() else None,
            None,
        )
        loaded, written, self.loaded, self._written = self.loaded, self._written, None, []
        if self.drift is not None:
            self.drift.settle()
        if is_needed(self.algorithm, reports):
            self.algorithm.parameters.restore(written)
            with account_of(self.coordinator.communicator).during("resume" if loaded else "drains"):
                if loaded and places:
                    restart_from_other_parameters(self.algorithm, reports, loaded, places)
                else:
                    restart(self.algorithm, reports, loaded)
            if self.algorithm.replicas_are_identical:
                self._checksum_at_restart = self.algorithm.parameters.checksum()
            if not all(reports) and steps_behind > 0:
                # Otherwise this rank would stay behind, and take its last steps on its own data alone.
                self._steps_to_skip = steps_behind
                warnings.warn(
                    f"only some ranks have loaded weights, and the others took them {steps_behind} steps later, so "
                    "those steps are dropped on all ranks: load on all ranks, or call broadcast_parameters()",
                    stacklevel=1,
                )
        if any(reports) and self.drift is not None:
            self.drift.check_now()
        if self._replaced is not None:
            self.held.after_drain(self.algorithm.communicator)
            self._replaced.accept()
        if not defers:
            self._deferred = None
        elif self._deferred is not None:
            self._deferred.take_back()
        self._deal_again()
        self.at_drain()

    # -- the consensus model ---------------------------------------------------------------------------------------

    @contextmanager
    def consensus(self, *averages: object) -> Iterator[None]:
        """Replaces the worker's model with the consensus model. All ranks must enter it, and it may be nested.

        It also covers the other workers of the same model, which hold its remaining parameters.
        """
        self.refuse_closed()
        workers = [each for each in self.of_same_model() if not each.is_in_consensus]
        for each in workers:
            each._follow_optimizer(in_step=False)
        if not workers:
            share_further_averages(self, averages)
            yield
            return
        with account_of(self.coordinator.communicator).during("evaluation"), ExitStack() as stack:
            with self._unmerged():
                with training_weights(each.algorithm for each in workers):
                    self.coordinator.meet("consensus()", drains=[each.algorithm.number for each in workers])
                for each in workers:
                    stack.enter_context(visit(each, averages))
            try:
                yield
            finally:
                with self._unmerged(warns=False):  # A script may leave them merged after its last save.
                    stack.close()

    def _unmerged(self, *, warns: bool = True) -> AbstractContextManager[None]:
        is_like_ddp = self.early_average is not None or self.coordinator.communicator.size == 1
        return nullcontext() if is_like_ddp else unmerged(self._model, warns=warns)


def workers_of(coordinator: Coordinator) -> list[GuardedWorker]:
    """Returns the open workers, in the order in which they were created."""
    return [each for each in coordinator.members.values() if isinstance(each, GuardedWorker)]


class DeferredChange:
    """A drain's change to the parameters, which waits for the next step because autograd may need their old values.

    Create it before the change, call `take_back` after it, and call `apply` when it is safe.
    """

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        self._before = [buffer.clone() for buffer in flat.buffers]
        self._after: list[torch.Tensor] = []
        self._versions = tuple(torch_private.version_of(parameter) for parameter in flat.parameters)

    def take_back(self) -> None:
        """Restores the parameters, and the version counters by which autograd would detect the change."""
        self._after = [buffer.clone() for buffer in self._flat.buffers]
        for buffer, before in zip(self._flat.buffers, self._before, strict=True):
            buffer.copy_(before)
        torch_private.set_versions(tuple(self._flat.parameters), self._versions)

    def apply(self) -> None:
        """Makes the change, except in the elements that the script has written since."""
        for buffer, before, after in zip(self._flat.buffers, self._before, self._after, strict=False):
            torch.where(buffer == before, after, buffer, out=buffer)
