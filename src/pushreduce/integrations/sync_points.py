"""Synchronisation points for trainers that each run their own loop and are unaware of the other ranks.

A trainer decides from its own counters when to evaluate, save and stop. Before each of these actions, the ranks
all-gather the action that they are about to take. If the actions differ, the ranks raise an error instead of
deadlocking. If one rank has finished training, the others learn that and stop too.

During training, each rank's model may hold different weights. The trained weights of their consensus are the mean of
theirs, and its buffers are pooled or copied from one rank.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

from torch import nn

from pushreduce.algorithms.base.differing import differing, is_plain
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.algorithms.worker.coordinator import coordinator_of, without_autograd
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import CoordinationError
from pushreduce.gradients.named_algorithm import Synchroniser
from pushreduce.optimizer.model_state.extra_state import share_extra_state
from pushreduce.optimizer.optimizer import DistributedOptimizer

_END = "the end of training"
_END_OF_EPOCH = "the end of an epoch"
VALIDATION = "validation"
_WAITING_PURPOSES = (_END_OF_EPOCH, VALIDATION)
"""The purposes with which a rank that has no batch to compute may wait for ranks that still have one."""


class _GatherCall(NamedTuple):
    """The arguments with which one rank has called `SyncPoints.all_gather_object`. They travel as a plain tuple."""

    purpose: str
    needs_all: bool
    value: Any


class SyncPoints:
    """One rank's side of the synchronisation points of a trainer.

    All ranks must make the same calls, except that a rank may call `end` earlier than the others. Each call of
    `all_gather_object` names a purpose, and has one of four outcomes:

    - All ranks have the same purpose. They exchange their values.
    - Some rank has called `end`. The others get None and set `others_ended`, and must then call `end` too.
    - Some ranks have no batch to compute, and wait at the end of an epoch, or before a validation. If the
      others agree on a purpose with `needs_all=False`, those exchange their values, and the rest keep waiting.
    - In any other case, all ranks raise an error.

    The model holds this rank's own weights, except between `enter_consensus` and `leave_consensus` or `keep`.
    It then holds the consensus model.

    Args:
        communicator: Connects the ranks.
        synchronisers: What keeps the ranks' models together, in the same order on all ranks.
        callbacks: The trainer's callbacks. If they keep averages of the weights (EMA, SWA), all ranks get the
            averages of rank 0 whenever the consensus model is loaded.
    """

    def __init__(
        self,
        communicator: Communicator,
        synchronisers: Sequence[Synchroniser] = (),
        callbacks: Sequence[object] = (),
    ) -> None:
        self.communicator = communicator
        self._synchronisers = synchronisers
        self._optimizers = [each for each in synchronisers if isinstance(each, DistributedOptimizer)]
        self._callbacks = callbacks
        self._consensus: ExitStack | None = None
        """The optimizers' open `consensus()` contexts, or None while this rank's own weights are loaded."""
        self.others_ended = False
        """Whether another rank has finished training. If so, this rank must stop, and nothing is gathered."""

    def all_gather_object(
        self, purpose: str, value: Any = None, *, needs_all: bool = True
    ) -> list[Any] | None:
        """Waits until all ranks have called this method with the same purpose, and exchanges their values.

        Args:
            purpose: The action that this rank is about to take. It appears in error messages.
            value: Any object that `Communicator.serialise` accepts.
            needs_all: If it is False, ranks that wait with one of `_WAITING_PURPOSES` are left out of the result
                instead of causing an error.

        Returns:
            The values in rank order, or None if another rank has finished training.

        Raises:
            CoordinationError: On all ranks, if their purposes differ in a way that would cause a deadlock.
        """
        if self.others_ended:
            return None
        while True:
            own_call = (purpose, needs_all, value)
            # This is an all-gather. Its name is the same for every purpose, so that purposes may differ.
            gathered = coordinator_of(self.communicator).all_gather_object(
                "a trainer's call", own_call, detail=purpose
            )
            calls = [_GatherCall(*fields) for fields in gathered]
            purposes = [call.purpose for call in calls]
            if len(set(purposes)) == 1:
                return [call.value for call in calls]
            if _END in purposes:
                self.others_ended = purpose != _END
                return None
            active = [call for call in calls if call.purpose not in _WAITING_PURPOSES]
            active_purposes = {call.purpose for call in active}
            # The ranks that are not waiting can go on only if they agree, and can do without the others.
            if len(active_purposes) != 1 or any(call.needs_all for call in active):
                raise _different_points(purposes)
            if purpose not in _WAITING_PURPOSES:
                return [call.value for call in active]
            # This rank is waiting, so it also answers the next call of the active ranks.

    def end_epoch(self, *, wants_consensus: bool = False) -> None:
        """Waits until all ranks have used up their data, which may take them different numbers of steps.

        Args:
            wants_consensus: Whether this rank's hooks at the end of the epoch may need the consensus model. If any rank
                passes True, all ranks load that model, unless every optimizer runs all-reduce SGD, under
                which the ranks have the same weights anyway.
        """
        wishes = self.all_gather_object(_END_OF_EPOCH, wants_consensus)
        if wishes is None or not any(wishes):
            return
        all_run_allreduce = all(
            isinstance(optimizer.algorithm, EarlyAverage) for optimizer in self._optimizers
        )
        if not all_run_allreduce:
            self._enter_consensus_for_hooks()

    def _enter_consensus_for_hooks(self) -> None:
        """Loads the consensus model for the script's hooks at the end of an epoch. It is collective.

        A validation or a checkpoint needs the same model on all ranks, so `enter_consensus` is enough there.
        These hooks have not asked for that model, and may do other work. Two things therefore differ:

        - Non-persistent buffers keep this rank's values, because a hook may read its own counters from them.
          `enter_consensus` alone would give them the values of rank 0.
        - A hook may go on training, which must continue from this rank's own weights. An optimizer's `step()`
          and `finish()` are therefore made to restore those weights first.
        """
        # The strategy gives every optimizer that it wraps the whole module, so the first stands for all.
        model = self._optimizers[0].algorithm.model
        saved_names = model.state_dict().keys()
        unsaved = [
            (buffer, buffer.clone()) for name, buffer in model.named_buffers() if name not in saved_names
        ]
        self.enter_consensus()
        for buffer, own_values in unsaved:
            # Only dense tensors of torch's own class are replaced by rank 0's. Others, such as sparse and
            # meta tensors, need no repair and may not support `equal`.
            was_replaced = is_plain(buffer) and not buffer.equal(own_values)
            if was_replaced:
                buffer.data.copy_(own_values)  # With `.data`, autograd neither records nor refuses the write.
        assert self._consensus is not None
        for optimizer in self._optimizers:
            # `step()` and `finish()` begin by calling this attribute, which by default is None.
            optimizer.leave_trainers_consensus = self.leave_consensus
            # The exit stack puts that default back when the consensus model is left.
            self._consensus.callback(setattr, optimizer, "leave_trainers_consensus", None)

    def end(self) -> None:
        """Tells the ranks that are still training to stop, and waits until all ranks have called this method."""
        self.others_ended = False  # Otherwise `all_gather_object` would return at once.
        # Each None answers one call of the ranks that have not ended yet.
        while self.all_gather_object(_END) is None:
            pass

    @property
    def is_in_consensus(self) -> bool:
        """Whether `enter_consensus` has loaded the consensus model, and it has not been left since."""
        return self._consensus is not None

    def enter_consensus(self) -> None:
        """Loads the consensus model until `leave_consensus`. All ranks call it after `all_gather_object`."""
        if self._consensus is not None:
            return
        self._consensus = ExitStack()
        for synchroniser in self._synchronisers:
            self._consensus.enter_context(synchroniser.consensus(*self._callbacks))

    def leave_consensus(self) -> None:
        """Restores this rank's own model if the consensus model is in place. It does not communicate."""
        if self._consensus is not None:
            contexts = self._consensus
            self._consensus = None
            contexts.close()

    def keep(self, model: nn.Module) -> None:
        """Leaves the consensus context, and gives all ranks the current weights of rank 0. All ranks must call it.

        These are the weights of the consensus model, unless the trainer has since loaded others, such as its best ones.
        If training continues, the optimizers' algorithms restart from them.
        """
        with without_autograd():
            # Leaving the context would restore this rank's own weights, so the current ones are copied first.
            # It changes only buffers and the parameters that are trainable or that an algorithm synchronises.
            # A frozen base model, which may be too large to copy, is therefore left out.
            synced = {
                parameter
                for optimizer in self._optimizers
                for parameter in optimizer.algorithm.parameters.parameters
            }
            changing = [
                parameter
                for parameter in model.parameters()
                if parameter.requires_grad or parameter in synced
            ]
            tensors = [*changing, *model.buffers()]
            kept = [tensor.detach().clone() for tensor in tensors]
            for optimizer in self._optimizers:
                optimizer.reset()  # The algorithm restarts only at the next step, from the weights set below.
            self.leave_consensus()
            for tensor, value in zip(tensors, kept, strict=True):
                tensor.copy_(value)
            local = rank_local_tensors(model)  # Each rank keeps its own values of these tensors.
            named = [*model.named_parameters(), *model.named_buffers()]
            # The ranks compare checksums, so that only the tensors that differ between them are sent.
            to_send = differing(
                self.communicator, {name: tensor for name, tensor in named if tensor not in local}
            )
            broadcast_tensors(self.communicator, list(to_send.values()), "kept")
            share_extra_state(model, self.communicator)  # This sends rank 0's `get_extra_state()` values.


def _different_points(purposes: Sequence[str]) -> CoordinationError:
    """Returns the error for ranks whose purposes conflict. It names the first rank with each purpose."""
    listing = "; ".join(f"rank {purposes.index(purpose)}: {purpose}" for purpose in dict.fromkeys(purposes))
    remedy = "use the same evaluation and checkpoint intervals on all ranks"
    if _END_OF_EPOCH in purposes:
        remedy = "give all ranks the same number of batches, or validate and save only at the end of an epoch"
    return CoordinationError(f"the ranks' trainers have reached different points ({listing}): {remedy}")
