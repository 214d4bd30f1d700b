"""The guard of a script whose model FSDP2 has sharded within each host.

Most guards of replicas read and write the weights on every rank, but the ranks of a host share one whole model here.
One rule takes their place: weights that are loaded, or changed between the script's own drain and its next step,
restart the algorithm, and any other write is part of the host's local update.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import torch

from pushreduce.algorithms.base.differing import checksums_of, differing, is_plain
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.algorithms.worker.coordinator import without_autograd
from pushreduce.algorithms.worker.restoring import LoadedState
from pushreduce.algorithms.worker.sharding.lockstep import Activity
from pushreduce.algorithms.worker.worker import unfrozen
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.optimizer.guards.carry_over import restart_from_other_parameters
from pushreduce.optimizer.guards.guard import Drain, Guard, WeightsGuard
from pushreduce.optimizer.guards.restart import Report, restart
from pushreduce.optimizer.guards.script_worker import ScriptWorker
from pushreduce.optimizer.guards.updates import refuse_direct_step
from pushreduce.optimizer.model_state.extra_state import share_extra_state


class ShardGuard(WeightsGuard):
    """The ranks of a host take every decision together."""

    def __init__(self, worker: ScriptWorker) -> None:
        self._worker = worker
        self._is_at_rest = True
        """Whether no step has followed the start, `finish()` or `consensus()`. The script cannot see other drains."""

    def begin(self) -> list[Guard]:
        from pushreduce.algorithms.worker.sharding.support import (
            refuse_other_shards,  # FSDP is slow to import.
        )

        worker = self._worker
        weights = self._worker.sharded
        assert weights is not None
        self._weights = weights
        self._shards = weights.shards
        self._lockstep = weights.lockstep
        self._has_peers = worker.algorithm.progress.size > 1 or worker.live is not None
        worker.updates.master_weights = []
        # The coordinator cannot see a rank that waits in a forward pass instead of making the call.
        worker.coordinator.before_call = partial(self._lockstep.gather, Activity.CALL)
        self._hooks = [
            part.register_step_pre_hook(self._refuse_if_direct) for part in parts_of(worker.optimizer)
        ]
        for module in worker.model.modules():
            self._hooks.append(module.register_load_state_dict_pre_hook(refuse_other_shards))
            self._hooks.append(module.register_load_state_dict_post_hook(self._note_load))
        return [self]

    def close(self) -> None:
        self._worker.coordinator.before_call = lambda: None
        for hook in self._hooks:
            hook.remove()

    def _note_load(self, *_: object) -> None:
        self._worker.loaded = self._worker.loaded or LoadedState()

    def _refuse_if_direct(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not self._weights.is_updating and self._has_peers:
            refuse_direct_step(optimizer)

    # -- steps and drains ------------------------------------------------------------------------------------------

    def _must_restart(self) -> bool:
        return self._worker.loaded is not None or (self._is_at_rest and self._shards.are_changed())

    def needs_restart(self) -> bool:
        is_needed = self._must_restart() or self._worker.coordinator.restart_is_requested()
        return self._lockstep.any(Activity.STEP, is_needed)

    def before_step(self) -> None:
        self._is_at_rest = False

    def after_step(self) -> None:
        if self._has_peers:  # Only the warning in `consensus` needs them, and a host alone never gives it.
            self._shards.note_checksums()

    @contextmanager
    def finishing(self) -> Iterator[None]:
        self._lockstep.awaits_backward = False
        yield
        self._is_at_rest = True

    @contextmanager
    def draining(self, *, may_defer: bool) -> Iterator[None]:
        loaded = self._worker.loaded
        self.report = None
        self._weights.await_reads()
        if self._lockstep.any(Activity.DRAIN, self._must_restart()):
            samples, own, _ = loaded or LoadedState()
            # `begin_at` makes the hosts' weights equal, so no checksum has to show whether they are.
            self.report = Report(0, True, loaded is not None, samples, own is not None)
            self._shards.drop_held_back()
        # Unlike `may_defer`, this is sure to be the same on all ranks of the host.
        defers = self._lockstep.awaits_backward and self.report is None
        if defers:
            self._shards.write()
        self._weights.drain_leaves_shards = defers or self.report is not None
        try:
            yield
        finally:
            self._weights.drain_leaves_shards = False
        if defers:
            self._shards.hold_back()

    def after_drain(self, drain: Drain) -> None:
        algorithm = self._worker.algorithm
        reports = drain.reports
        loaded = drain.loaded
        if not any(reports):
            return
        if not all(reports):
            raise UsageError(
                "only some hosts have loaded or changed the weights of a sharded model: do that on all ranks, at the "
                "same step or inside consensus()"
            )
        if any(report and report.has_state for report in reports):
            with unfrozen(self._shards.parameters):
                self._weights.accept_loaded()
        with account_of(algorithm.communicator).during("resume" if loaded else "drains"):
            if loaded and drain.places:
                # Only the leader would load an own state that is carried over, but loading is collective here.
                restart_from_other_parameters(algorithm, reports, loaded._replace(own=None), drain.places)
            else:
                restart(algorithm, reports, loaded)

    # -- the consensus model ---------------------------------------------------------------------------------------

    @contextmanager
    def consensus(self, averages: Sequence[object]) -> Iterator[None]:
        if averages:
            raise UsageError(
                "consensus() cannot share an average of a sharded model's weights: update that average only inside "
                "consensus(), and do not pass it"
            )
        worker = self._worker
        if worker.is_in_consensus:
            yield
            return
        communicator = worker.coordinator.communicator
        self._lockstep.awaits_backward = False
        with account_of(communicator).during("evaluation"), ExitStack() as at_exit:
            may_warn = self._has_peers and not (self._is_at_rest or worker.loaded)
            was_written = may_warn and self._shards.are_changed()
            worker.coordinator.barrier("consensus()", drains=[worker.algorithm.number])
            self._is_at_rest = True
            kept: list[tuple[torch.Tensor, torch.Tensor]] = []
            at_exit.callback(lambda: [tensor.copy_(values) for tensor, values in kept])
            with without_autograd():
                at_exit.enter_context(worker.algorithm.consensus_after_finish())
                # That context leaves counters and unsaved buffers as they are, but it restores them too.
                others = differing(communicator, dict(worker.model.named_buffers()))
                broadcast_tensors(communicator, list(others.values()), "consensus.rank_0")
                at_exit.callback(share_extra_state(worker.model, communicator))
            buffers = list(filter(is_plain, worker.model.buffers()))
            checksums = checksums_of(buffers)
            worker.is_in_consensus = True
            try:
                yield
            finally:
                worker.is_in_consensus = False
            changes = zip(buffers, checksums, checksums_of(buffers), strict=True)
            kept += [
                (tensor, tensor.clone()) for tensor, before, now in changes if worker.loaded or before != now
            ]
            if was_written and not self._shards.are_changed():
                warnings.warn(
                    "the script has changed the weights after its last step, but the consensus is computed later: if "
                    "that change enforces a constraint or restores weights, repeat it inside consensus()",
                    stacklevel=1,
                )
