"""The worker of a script whose model FSDP2 has sharded within each host.

Most guards of `GuardedWorker` read and write the weights on every rank, but the ranks of a host share one whole model
here. This worker replaces them by one rule: weights that are loaded, or changed between the script's own drain and its
next step, restart the algorithm, and any other write is part of the host's local update.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import nn

from pushreduce.algorithms.base.differing import checksums_of, differing, is_plain
from pushreduce.algorithms.components.combined_optimizer import parts_of
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.engine.collectives.coordinator import RESTART, Coordinator, without_autograd
from pushreduce.engine.guards.carry_over import restart_from_other_parameters
from pushreduce.engine.guards.parameters import refuse_sharded
from pushreduce.engine.guards.restart import LoadedState, Report, restart
from pushreduce.engine.guards.updates import warn_of_direct_step
from pushreduce.engine.guards.worker import GuardedWorker, workers_of
from pushreduce.engine.model_state.extra_state import share_extra_state
from pushreduce.engine.sharding import is_sharded
from pushreduce.engine.sharding.lockstep import Activity
from pushreduce.engine.worker import unfrozen

if TYPE_CHECKING:
    from pushreduce.engine.sharding.host_worker import ShardedHostWorker


def worker_class_for(model: nn.Module) -> type[GuardedWorker]:
    """Returns the class of worker that suits a script's model."""
    return ShardedWorker if is_sharded(model) else GuardedWorker


def refuse_unsupported_sharding(
    coordinator: Coordinator, model: nn.Module, optimizer: torch.optim.Optimizer
) -> None:
    """Raises UsageError for other sharding than FSDP2's, and for a sharded model beside another optimizer."""
    if not is_sharded(model):
        refuse_sharded(model, *parts_of(optimizer))
    others = [each.model for each in workers_of(coordinator)]
    if others and any(map(is_sharded, [model, *others])):
        raise UsageError(
            "a sharded model cannot train beside another DistributedOptimizer: close() that one first, or wrap a list "
            "of all optimizers in one"
        )


class ShardedWorker(GuardedWorker):
    """See `GuardedWorker`. The ranks of a host take every decision together."""

    algorithm: ShardedHostWorker
    _is_stepping = False
    _is_at_rest = True
    """Whether no step has followed the start, `finish()` or `consensus()`. The script cannot see other drains."""

    # -- the start and the end -------------------------------------------------------------------------------------

    def _share_optimizer_state(self) -> None:
        """Does nothing, because each rank's state belongs to its own shards."""

    def _start(self, parameters: list[nn.Parameter]) -> None:
        from pushreduce.engine.sharding.support import refuse_other_shards  # FSDP is slow to import.

        super()._start(parameters)
        self._replaced, self.updates.master_weights = None, []
        # The coordinator cannot see a rank that waits in a forward pass instead of making the call.
        self.coordinator.before_call = partial(self.algorithm.lockstep.gather, Activity.CALL)
        self._own_hooks = [
            each.register_step_pre_hook(self._warn_if_direct) for each in parts_of(self._optimizer)
        ]
        for each in self._model.modules():
            self._own_hooks.append(each.register_load_state_dict_pre_hook(refuse_other_shards))
            self._own_hooks.append(each.register_load_state_dict_post_hook(self._note_load))

    def rebuild(self, parameters: list[nn.Parameter]) -> None:
        with unfrozen(self.algorithm.shards.parameters):  # `parameters` are those of the whole model.
            super().rebuild(parameters)

    def _stop(self) -> None:
        super()._stop()
        self.coordinator.before_call = lambda: None
        for hook in self._own_hooks:
            hook.remove()

    def _note_load(self, *_: object) -> None:
        self.loaded = self.loaded or LoadedState()

    # -- steps -----------------------------------------------------------------------------------------------------

    def step(self, num_samples: int | None, *, loss_divisor: int | None = None) -> None:
        self._is_stepping = True
        try:
            super().step(num_samples, loss_divisor=loss_divisor)
        finally:
            self._is_stepping = self._is_at_rest = False

    def _warn_if_direct(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not self._is_stepping and self.algorithm.progress.size > 1:
            warn_of_direct_step(optimizer)

    def _check_first_step(self) -> None:
        """Does nothing, because `ShardedHostWorker` has checked the model."""

    def _check_values(self) -> None:
        self._has_checked_values = True

    def await_batch(self, before: float = math.inf) -> bool:
        """Returns whether any rank of the host gets another batch. They all wait for a deal together."""
        queue, lockstep = self.batch_queue, self.algorithm.lockstep
        while self.algorithm.has_own_pace and lockstep.any(Activity.DRAW, queue.awaits_deal(before)):
            self.step(None)
        return lockstep.any(Activity.DRAW, super().await_batch(before))

    def draw_batch(self, batch_at: Callable[[int], list[int]], before: float) -> list[int]:
        """Divides the samples of the host's batches evenly, because at an epoch's end some ranks may have none."""
        queue = self.batch_queue
        own = queue.draw() if queue.next_number < before else -1
        (numbers,) = self.algorithm.lockstep.gather(Activity.DRAW, own)
        samples = [each for number in numbers if number >= 0 for each in batch_at(number)]
        rank, size = self.algorithm.lockstep.rank, len(numbers)
        first, end = (len(samples) * each // size for each in (rank, rank + 1))
        return samples[first : max(end, first + 1)]  # With fewer samples than ranks, some are used twice.

    # -- drains ----------------------------------------------------------------------------------------------------

    def _must_restart(self, *, in_step: bool = False) -> bool:
        return self.loaded is not None or (self._is_at_rest and self.algorithm.shards.are_changed())

    def _restart_if_needed(self) -> None:
        if not self.is_in_consensus:
            is_needed = self._must_restart() or self.coordinator.restart_is_requested()
            if self.algorithm.lockstep.any(Activity.STEP, is_needed):
                self.coordinator.meet(RESTART, drains=[self.algorithm.number])

    def finish(self) -> None:
        self.algorithm.lockstep.awaits_backward = False
        super().finish()
        self._is_at_rest = True

    @contextmanager
    def draining(self, *, may_defer: bool) -> Iterator[None]:
        algorithm, self._report = self.algorithm, None
        if algorithm.lockstep.any(Activity.DRAIN, self._must_restart()):
            samples, own, _ = self.loaded or LoadedState()
            # `begin_at` makes the hosts' weights equal, so no checksum has to show whether they are.
            self._report = Report(0, True, self.loaded is not None, samples, own is not None)
            algorithm.shards.drop_held_back()
        # Unlike `may_defer`, this is sure to be the same on all ranks of the host.
        defers = algorithm.lockstep.awaits_backward and self._report is None
        if defers:
            algorithm.shards.write()
        algorithm.drain_leaves_shards = defers or self._report is not None
        try:
            yield
        finally:
            algorithm.drain_leaves_shards = False
        if defers:
            algorithm.shards.hold_back()

    def after_drain(self, reports: Sequence[Report | None], steps_behind: int, *, defers: bool) -> None:
        places = self.loaded_places if self._has_state_of_other_parameters() else None
        loaded, self.loaded, self.loaded_places = self.loaded, None, None
        if any(reports) and not all(reports):
            raise UsageError(
                "only some hosts have loaded or changed the weights of a sharded model: do that on all ranks, at the "
                "same step or inside consensus()"
            )
        if any(each and each.has_state for each in reports):
            from pushreduce.engine.sharding.shards import shard_state
            from pushreduce.engine.sharding.support import check_frozen

            for each in parts_of(self._optimizer):
                shard_state(each)
            with unfrozen(self.algorithm.shards.parameters):
                check_frozen(self._model, self.coordinator.communicator)
        if any(reports):
            with account_of(self.coordinator.communicator).during("resume" if loaded else "drains"):
                if loaded and places:
                    # Only the leader would load an own state that is carried over, but loading is collective here.
                    restart_from_other_parameters(self.algorithm, reports, loaded._replace(own=None), places)
                else:
                    restart(self.algorithm, reports, loaded)
        self._deal_again()
        self.at_drain()

    # -- the consensus model ---------------------------------------------------------------------------------------

    @contextmanager
    def consensus(self, *averages: object) -> Iterator[None]:
        if averages:
            raise UsageError(
                "consensus() cannot share an average of a sharded model's weights: update that average only inside "
                "consensus(), and do not pass it"
            )
        if self.is_in_consensus:
            yield
            return
        communicator = self.coordinator.communicator
        self.refuse_closed()
        self.algorithm.lockstep.awaits_backward = False
        with account_of(communicator).during("evaluation"), ExitStack() as at_exit:
            was_written = not (self._is_at_rest or self.loaded) and self.algorithm.shards.are_changed()
            self.coordinator.meet("consensus()", drains=[self.algorithm.number])
            self._is_at_rest = True
            kept: list[tuple[torch.Tensor, torch.Tensor]] = []
            at_exit.callback(lambda: [each.copy_(values) for each, values in kept])
            with without_autograd():
                at_exit.enter_context(self.algorithm.consensus_after_finish())
                # That context leaves counters and unsaved buffers as they are, but it restores them too.
                others = differing(communicator, dict(self._model.named_buffers()))
                broadcast_tensors(communicator, list(others.values()), "consensus.rank_0")
                at_exit.callback(share_extra_state(self._model, communicator))
            buffers = list(filter(is_plain, self._model.buffers()))
            checksums = checksums_of(buffers)
            self.is_in_consensus, start = True, communicator.clock.now()
            try:
                yield
            finally:
                self.is_in_consensus = False
                self.consensus_seconds += communicator.clock.now() - start
            changes = zip(buffers, checksums, checksums_of(buffers), strict=True)
            kept += [(each, each.clone()) for each, before, now in changes if self.loaded or before != now]
            if was_written and self.algorithm.progress.size > 1 and not self.algorithm.shards.are_changed():
                warnings.warn(
                    "the script has changed the weights after its last step, but the consensus is computed later: if "
                    "that change enforces a constraint or restores weights, repeat it inside consensus()",
                    stacklevel=1,
                )
