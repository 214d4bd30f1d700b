"""The guards of a script whose ranks each hold the whole model."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext

import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.components.optimizer_state import keeping_state
from pushreduce.algorithms.worker.restoring import LoadedState
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.optimizer.guards.carry_over import restart_from_other_parameters
from pushreduce.optimizer.guards.consensus import adapters_unmerged, share_further_averages, visit
from pushreduce.optimizer.guards.guard import Drain, Guard, WeightsGuard
from pushreduce.optimizer.guards.masked_gradients import MaskedGradients, has_low_rank
from pushreduce.optimizer.guards.parameters import check_values
from pushreduce.optimizer.guards.replaced_weights import ReplacedWeights, replaced_weights_of
from pushreduce.optimizer.guards.restart import Report, is_needed, restart
from pushreduce.optimizer.guards.script_worker import ScriptWorker
from pushreduce.optimizer.guards.unfreezing import follow_optimizer
from pushreduce.optimizer.model_state.held_entries import HeldEntries
from pushreduce.optimizer.model_state.schedule_free import training_weights
from pushreduce.optimizer.model_state.writes import recording_writes


class ReplicaGuard(WeightsGuard):
    """Handles a script's writes to the weights if every rank has the whole model.

    A small write is part of the rank's local update, and a load or a large write restarts the algorithm.
    """

    def __init__(self, worker: ScriptWorker) -> None:
        self._worker = worker
        self._deferred: DeferredChange | None = None
        self._written: list[torch.Tensor] = []
        self._untouched: list[torch.nn.Parameter] = []
        """The parameters for which `_written` holds only a forecast."""
        self._checksum_at_restart: int | None = None

    def begin(self) -> list[Guard]:
        worker = self._worker
        algorithm = worker.algorithm
        self._has_outer_step = getattr(getattr(algorithm, "settings", None), "outer", "none") != "none"
        self.acts_in_steps = True
        self._replaced = worker.held = None
        guards: list[Guard] = [self]
        if worker.early_average is None:  # All-reduce SGD has nothing in flight that could undo a write.
            self._replaced = replaced_weights_of(algorithm.parameters, watches_rows=self._has_outer_step)
            worker.held = HeldEntries(worker.parameters)
            guards.append(
                _Writes(algorithm, self._replaced, worker.held, has_outer_step=self._has_outer_step)
            )
        if has_low_rank(algorithm):
            guards.append(MaskedGradients(algorithm))
        return [*guards, worker.known]

    def close(self) -> None:
        self._apply_deferred_change()

    # -- steps -----------------------------------------------------------------------------------------------------

    def needs_restart(self) -> bool:
        return self._must_restart(in_step=True) or self._worker.coordinator.restart_is_requested()

    def before_step(self) -> None:
        """Checks the values before an algorithm's first step."""
        self.acts_in_steps = False
        worker = self._worker
        check_values(worker.algorithm, worker.frozen_checksums, has_outer_step=self._has_outer_step)

    def _apply_deferred_change(self) -> None:
        if self._deferred is not None and not self._worker.is_superseded:
            self._deferred.apply()
        self._deferred = None

    def _must_restart(self, *, in_step: bool = False) -> bool:
        if self._worker.is_superseded:
            return False
        # The script may have assigned `parameter.data`, as `model.to()` does.
        has_moved = self._worker.algorithm.parameters.reclaim()
        self._apply_deferred_change()
        if self._worker.loaded is not None:
            return True
        if self._replaced is None or (in_step and not has_moved and self._replaced.can_skip_check()):
            return False
        # After a drain, a script may put back the forecast that it has saved.
        is_drained = self._worker.algorithm.forecasts and not self._worker.algorithm.is_in_flight
        return self._replaced.are_replaced() or (is_drained and self._replaced.are_changed())

    # -- drains ----------------------------------------------------------------------------------------------------

    @contextmanager
    def draining(self, *, may_defer: bool) -> Iterator[None]:
        """Keeps accumulated gradients, and weights that the script has loaded, from being changed by a drain."""
        worker = self._worker
        algorithm = self._worker.algorithm
        replaced = self._replaced
        self.report = None
        self._written = []
        self._untouched = []
        must_restart = self._must_restart()
        if worker.held is not None:
            worker.held.note_zeros(sample_has_new_zeros=replaced is not None and replaced.have_new_zeros())
        # Without a step since the last drain, there is no local update that could carry a small write.
        has_local_update = algorithm.is_in_flight and not algorithm.forecasts
        if replaced is not None and not (has_local_update or worker.is_superseded):
            must_restart = must_restart or replaced.are_changed()
        if must_restart:
            self._prepare_restart()
        if worker.held is not None:
            worker.held.before_drain()
        self._deferred = DeferredChange(algorithm.parameters) if may_defer else None
        # The drain may apply gradients that are in flight, which belong to the state from before the load.
        keeps_state = bool(self._written) and worker.loaded is not None and algorithm.is_in_flight
        kept = keeping_state(worker.optimizer) if keeps_state else nullcontext()
        with kept, worker.setting_gradients_aside(worker.optimizer):
            yield

    def _prepare_restart(self) -> None:
        worker = self._worker
        flat = self._worker.algorithm.parameters
        replaced = self._replaced
        has_state = worker.loaded is not None
        (samples, own, _) = worker.loaded or LoadedState()
        is_deliberate = (
            has_state or not worker.has_stepped or (replaced is not None and replaced.are_loaded())
        )
        self.report = Report(flat.checksum(), is_deliberate, has_state, samples, own is not None)
        # Delayed updates would never arrive if a script reloads its present state after every step.
        is_stuck = (
            self.report.checksum == self._checksum_at_restart
            and replaced is not None
            and not replaced.are_changed()
        )
        self._written = [] if is_stuck else flat.host_copies()
        if replaced is not None and not is_deliberate:
            replaced.note_write()  # A write that comes in every step must not cause a drain in every step.
        self._untouched = worker.algorithm.discard_forecast()

    def after_drain(self, drain: Drain) -> None:
        worker = self._worker
        algorithm = self._worker.algorithm
        reports = drain.reports
        written = self._written
        self._written = []
        self.steps_to_skip = 0
        if worker.drift is not None:
            worker.drift.settle()
        if is_needed(algorithm, reports):
            drained = {parameter: parameter.detach().clone() for parameter in self._untouched}
            algorithm.parameters.restore(written)
            for parameter, values in drained.items():
                parameter.data.copy_(values)
            with account_of(algorithm.communicator).during("resume" if drain.loaded else "drains"):
                if drain.loaded and drain.places:
                    restart_from_other_parameters(algorithm, reports, drain.loaded, drain.places)
                else:
                    restart(algorithm, reports, drain.loaded)
            if algorithm.holds_shared_weights:
                self._checksum_at_restart = algorithm.parameters.checksum()
            if not all(reports) and drain.steps_behind > 0:
                # Otherwise this rank would stay behind, and take its last steps on its own data alone.
                self.steps_to_skip = drain.steps_behind
                warnings.warn(
                    f"only some ranks have loaded weights, and the others took them {drain.steps_behind} steps later, "
                    "so those steps are dropped on all ranks: load on all ranks, or call broadcast_parameters()",
                    stacklevel=1,
                )
        if any(reports) and worker.drift is not None:
            worker.drift.check_now()
        if worker.held is not None:
            worker.held.after_drain(algorithm.communicator)
        if self._replaced is not None:
            self._replaced.accept()
        if not drain.defers:
            self._deferred = None
        elif self._deferred is not None:
            self._deferred.take_back()

    @contextmanager
    def consensus(self, averages: Sequence[object]) -> Iterator[None]:
        """Returns a context in which the model is the consensus model.

        It also covers the other workers of the same model, which hold its remaining parameters.
        """
        worker = self._worker
        coordinator = self._worker.coordinator
        workers = [sibling for sibling in worker.of_same_model() if not sibling.is_in_consensus]
        for sibling in workers:
            follow_optimizer(sibling, in_step=False)
        if not workers:
            share_further_averages(worker, averages)
            yield
            return
        with account_of(coordinator.communicator).during("evaluation"), ExitStack() as stack:
            with adapters_unmerged(worker):
                with training_weights(sibling.algorithm for sibling in workers):
                    coordinator.barrier(
                        "consensus()", drains=[sibling.algorithm.number for sibling in workers]
                    )
                lent: list[torch.Tensor] = []
                for visitor in workers:
                    lent += stack.enter_context(visit(visitor, averages))
            written: dict[torch.Tensor, torch.Tensor] = {}
            try:
                with recording_writes(lent, written):
                    yield
            finally:
                # A script may leave them merged after its last save.
                with adapters_unmerged(worker, warns=False):
                    stack.close()
                for tensor, values in written.items():
                    tensor.data.copy_(values)


class _Writes(Guard):
    """Tells a script's writes to the weights from the changes that the algorithm's steps make."""

    def __init__(
        self, algorithm: Algorithm, replaced: ReplacedWeights, held: HeldEntries, *, has_outer_step: bool
    ) -> None:
        self._name_of = algorithm.name_of
        self._replaced = replaced
        self._held = held
        self._has_outer_step = has_outer_step

    def before_step(self) -> None:
        if self._has_outer_step:
            self._replaced.warn_of_untrained(self._name_of)
        self._replaced.note_write()
        self._held.before_step(sample_has_changed=self._replaced.has_seen_write)

    def after_step(self) -> None:
        self._replaced.note_step()
        self._held.after_step()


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
