"""Where ranks come together whose trainers each run a loop of their own and know nothing of each other.

A trainer evaluates, saves and ends by its own counts. Before any of it the ranks meet here and say what they have come
for: so that ranks which would wait for each other in different places are told of it instead, and one that has ended is
not waited for.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from torch import nn

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import CoordinationError
from pushreduce.integrations.collectives.coordinator import coordinator_of, without_autograd
from pushreduce.integrations.optimizer import DistributedOptimizer

_END = "the end of training"
_END_OF_EPOCH = "the end of an epoch"
VALIDATION = "validation"
_AFTER_LAST_BATCH = (_END_OF_EPOCH, VALIDATION)


class Rendezvous:
    """One rank's side of it; the same calls on all ranks, but for the end, to which a rank may come early.

    Args:
        communicator: of the ranks that meet.
        optimizers: of this trainer, in one order on all ranks.
    """

    def __init__(self, communicator: Communicator, optimizers: Sequence[DistributedOptimizer] = ()) -> None:
        self.communicator, self._optimizers = communicator, optimizers
        self._visit: ExitStack | None = None
        self.others_ended = False
        """Another rank has come to its end, so this one is to stop training; until it does it meets nobody."""

    def meet(self, purpose: str, value: Any = None, *, needs_all: bool = True) -> list[Any] | None:
        """Every rank's `value`, once all have come for the same; None: others have ended. Collective.

        Args:
            value: anything that can be pickled.
            needs_all: False leaves out the ranks that have used up their data, which is not an error then.

        Raises:
            RuntimeError: on all ranks alike, which have come for different things and would wait for ever.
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
            active = [each for each in told if each[0] not in _AFTER_LAST_BATCH]
            if not active or {each[:2] for each in active} != {(active[0][0], False)}:
                raise _different_points(purposes)
            if purpose not in _AFTER_LAST_BATCH:
                return [each for _, _, each in active]

    def end_epoch(self) -> None:
        """Waits until all ranks have used up their data, which may take them different numbers of steps."""
        self.meet(_END_OF_EPOCH)

    def end(self) -> None:
        """Waits until all ranks are at their end, telling those that still train. Collective."""
        self.others_ended = False
        while self.meet(_END) is None:
            pass

    @property
    def is_in_consensus(self) -> bool:
        return self._visit is not None

    def enter_consensus(self) -> None:
        """Puts the consensus model in place of the worker's own, until `leave_consensus`. Collective, after `meet`."""
        self._visit = ExitStack()
        for optimizer in self._optimizers:
            self._visit.enter_context(optimizer.consensus())

    def leave_consensus(self) -> None:
        """The worker's own model again, if it was not. Local."""
        if self._visit is not None:
            visit, self._visit = self._visit, None
            visit.close()

    def keep(self, model: nn.Module) -> None:
        """Leaves the consensus, but keeps what `model` is now on rank 0, on all ranks. Collective.

        That is the consensus model, or what a trainer has loaded since, such as the best one that it saved.
        """
        with without_autograd():
            tensors = [*model.named_parameters(), *model.named_buffers()]
            kept = [tensor.detach().clone() for _, tensor in tensors]
            for optimizer in self._optimizers:
                optimizer.reset()
            self.leave_consensus()
            for (name, tensor), value in zip(tensors, kept, strict=True):
                tensor.copy_(value)
                self.communicator.broadcast(tensor.data, f"kept.{name}")


def _different_points(purposes: Sequence[str]) -> CoordinationError:
    came = "; ".join(f"rank {purposes.index(each)}: {each}" for each in dict.fromkeys(purposes))
    remedy = "give all the same intervals"
    if _END_OF_EPOCH in purposes:
        remedy = "give all ranks the same number of batches, or validate and save only at the end of an epoch"
    return CoordinationError(f"the ranks' trainers have come to different points ({came}): {remedy}")
