"""Synchronisation points for trainers that each run their own loop and are unaware of the other ranks.

A trainer decides from its own counters when to evaluate, save and stop. Before each of these actions, the ranks meet
here and exchange the action that they are about to take. If the actions differ, the ranks raise an error instead of
deadlocking. If one rank has finished training, the others learn that and stop too.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from torch import nn

from pushreduce.algorithms.base.differing import differing, is_plain
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.rank_local import rank_local_tensors
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import CoordinationError
from pushreduce.engine.collectives.coordinator import coordinator_of, without_autograd
from pushreduce.engine.model_state.extra_state import share_extra_state
from pushreduce.engine.optimizer import DistributedOptimizer

_END = "the end of training"
_END_OF_EPOCH = "the end of an epoch"
VALIDATION = "validation"
END_OF_STEP = "the end of training_step"
_WITHOUT_BATCH = (_END_OF_EPOCH, VALIDATION, END_OF_STEP)


class Rendezvous:
    """One rank's side of the synchronisation points of a trainer.

    All ranks must make the same calls, except that a rank may call `end` earlier than the others.

    Args:
        communicator: Connects the ranks that meet.
        optimizers: The trainer's optimizers, in the same order on all ranks.
        callbacks: The trainer's callbacks, which may keep averages of the weights.
    """

    def __init__(
        self,
        communicator: Communicator,
        optimizers: Sequence[DistributedOptimizer] = (),
        callbacks: Sequence[object] = (),
    ) -> None:
        self.communicator, self._optimizers, self._callbacks = communicator, optimizers, callbacks
        self._visit: ExitStack | None = None
        self.others_ended = False
        """Whether another rank has finished training. If so, this rank must stop, and `meet` returns at once."""

    def meet(self, purpose: str, value: Any = None, *, needs_all: bool = True) -> list[Any] | None:
        """Waits until all ranks have called it with the same purpose, and exchanges their values.

        Args:
            purpose: The action that this rank is about to take. It appears in error messages.
            value: Any object that `Communicator.serialise` accepts.
            needs_all: If it is False, ranks that have run out of data are left out instead of causing an error.

        Returns:
            The values in rank order, or None if another rank has finished training.

        Raises:
            RuntimeError: On all ranks, if their purposes differ in a way that would cause a deadlock.
        """
        if self.others_ended:
            return None
        while True:
            own = (purpose, needs_all, value)
            told = coordinator_of(self.communicator).meet("a trainer's call", own, detail=purpose)
            purposes = [each for each, _, _ in told]
            if len(set(purposes)) == 1:
                return [each for _, _, each in told]
            if _END in purposes:
                self.others_ended = purpose != _END
                return None
            active = [each for each in told if each[0] not in _WITHOUT_BATCH]
            if not active or {each[:2] for each in active} != {(active[0][0], False)}:
                raise _different_points(purposes)
            if purpose not in _WITHOUT_BATCH:
                return [each for _, _, each in active]

    def end_epoch(self, *, wants_consensus: bool = False) -> None:
        """Waits until all ranks have used up their data, which may take them different numbers of steps.

        Args:
            wants_consensus: Whether to enter the consensus model. The script has not asked for that, so its own
                `step()` or `finish()` leaves it again, and buffers that are not saved, such as counters, stay its own.
        """
        is_wanted = any(self.meet(_END_OF_EPOCH, wants_consensus) or ())
        if is_wanted and not all(isinstance(each.algorithm, EarlyAverage) for each in self._optimizers):
            model = self._optimizers[0].algorithm.model
            saved = model.state_dict().keys()
            own = [(each, each.clone()) for name, each in model.named_buffers() if name not in saved]
            self.enter_consensus()
            for buffer, values in own:
                if is_plain(buffer) and not buffer.equal(values):
                    buffer.data.copy_(values)
            assert self._visit is not None
            for each in self._optimizers:
                each.leave_trainers_consensus = self.leave_consensus
                self._visit.callback(setattr, each, "leave_trainers_consensus", lambda: None)

    def end(self) -> None:
        """Tells the ranks that are still training to stop, and waits until all ranks have called it."""
        self.others_ended = False
        while self.meet(_END) is None:
            pass

    @property
    def is_in_consensus(self) -> bool:
        return self._visit is not None

    def enter_consensus(self) -> None:
        """Loads the consensus model until `leave_consensus`. All ranks call it after `meet`."""
        if self._visit is not None:
            return
        self._visit = ExitStack()
        for optimizer in self._optimizers:
            self._visit.enter_context(optimizer.consensus(*self._callbacks))

    def leave_consensus(self) -> None:
        """Restores the worker's own model if the consensus model is in place. It does not communicate."""
        if self._visit is not None:
            visit, self._visit = self._visit, None
            visit.close()

    def keep(self, model: nn.Module) -> None:
        """Leaves the consensus context, and gives all ranks the current weights of rank 0. All ranks must call it.

        These are the weights of the consensus model, unless the trainer has since loaded others, such as its best ones.
        """
        with without_autograd():
            # Leaving the context does not change a frozen base model, which may be too large to copy.
            shared = {
                each for optimizer in self._optimizers for each in optimizer.algorithm.parameters.parameters
            }
            changing = [each for each in model.parameters() if each.requires_grad or each in shared]
            tensors = [*changing, *model.buffers()]
            kept = [each.detach().clone() for each in tensors]
            for optimizer in self._optimizers:
                optimizer.reset()
            self.leave_consensus()
            for tensor, value in zip(tensors, kept, strict=True):
                tensor.copy_(value)
            local, named = rank_local_tensors(model), [*model.named_parameters(), *model.named_buffers()]
            found = differing(self.communicator, {name: each for name, each in named if each not in local})
            broadcast_tensors(self.communicator, list(found.values()), "kept")
            share_extra_state(model, self.communicator)


def _different_points(purposes: Sequence[str]) -> CoordinationError:
    came = "; ".join(f"rank {purposes.index(each)}: {each}" for each in dict.fromkeys(purposes))
    remedy = "use the same evaluation and checkpoint intervals on all ranks"
    if _END_OF_EPOCH in purposes:
        remedy = "give all ranks the same number of batches, or validate and save only at the end of an epoch"
    return CoordinationError(f"the ranks' trainers have reached different points ({came}): {remedy}")
