"""Checks that the ranks of a host do the same thing next, because FSDP would otherwise wait forever.

Every pass of a sharded model is a collective call. So before each pass, step and drain, the ranks write what
they are about to do into shared memory, and compare.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum

import torch
from torch import nn
from torch.autograd.graph import register_multi_grad_hook

from pushreduce import torch_private
from pushreduce.communication.interface.communicator import HostGroup
from pushreduce.communication.interface.errors import CoordinationError, RankEndedError
from pushreduce.uncompiled import uncompiled

_MAX_VALUES = 3
_RULE = (
    "but FSDP needs the ranks of a host to make the same passes and steps: give them equally many batches, move "
    "calls of the model out of any `if rank == 0`, and leave bad batches to skip_non_finite=True"
)


class Activity(Enum):
    """What a rank is about to do, in the words of an error message."""

    FORWARD = "starts a forward pass"
    BACKWARD = "starts a backward pass"
    STEP = "takes a step"
    SKIP = "waits for batches"
    DRAW = "draws a batch"
    CALL = "makes a collective call, such as finish()"
    DRAIN = "completes its communication"
    RESTART = "loads a state"
    LEAVE = "leaves consensus()"
    IDLE = "has no forward pass left"


_ACTIVITIES = list(Activity)


class Lockstep:
    """One rank's side of the comparison. The constructor is collective within the host.

    Args:
        roots: The outermost sharded modules, whose passes are watched.
    """

    def __init__(self, host: HostGroup, roots: Sequence[nn.Module]) -> None:
        self._host = host
        self.rank = host.rank
        self.size = host.size
        # Calls alternate between two tables, so that one barrier per call is enough.
        self._tables = list(
            host.shared(2 * host.size * (1 + _MAX_VALUES), torch.int64).view(2, host.size, -1)
        )
        self._is_filling_in = False
        self.awaits_backward = False
        """Whether a backward pass is expected. It is set by every forward pass that records a graph."""
        self._hooks = [root.register_forward_pre_hook(self._before_forward, prepend=True) for root in roots]
        # FSDP's own hooks on the outputs communicate, so these must be added first.
        self._hooks += [root.register_forward_hook(self._after_forward, prepend=True) for root in roots]

    def gather(self, activity: Activity, *values: int) -> list[list[int]]:
        """Waits for the host's other ranks, and returns a list of all ranks' entries for each of the values.

        Raises:
            CoordinationError: On all ranks of the host, if they are about to do different things.
        """
        activities, columns = self._exchange(activity, values)
        if other := next((rank for rank, of_rank in enumerate(activities) if of_rank != activities[0]), None):
            raise CoordinationError(
                f"local rank 0 {activities[0].value} while local rank {other} {activities[other].value}, {_RULE}"
            )
        return columns

    def any(self, activity: Activity, is_true: bool) -> bool:
        """Returns whether any rank of the host passes True. See `gather`."""
        return any(self.gather(activity, is_true)[0])

    def fill_in(self, forward: Callable[[], object]) -> None:
        """Calls `forward` for each further pass of the host's other ranks, until they have all called this method."""
        self._is_filling_in = True
        try:
            while Activity.FORWARD in self._exchange(Activity.IDLE, ())[0]:
                forward()
        finally:
            self._is_filling_in = False

    def close(self) -> None:
        """Stops watching the passes."""
        for hook in self._hooks:
            hook.remove()

    @uncompiled
    def _before_forward(self, *_: object) -> None:
        if not self._is_filling_in:
            self.awaits_backward |= torch.is_grad_enabled()
            self.gather(Activity.FORWARD)

    @uncompiled
    def _after_forward(self, _module: nn.Module, _inputs: object, outputs: object) -> None:
        leaves = torch_private.tree_leaves(outputs)
        if tensors := [leaf for leaf in leaves if torch.is_tensor(leaf) and leaf.grad_fn is not None]:
            register_multi_grad_hook(tensors, self._before_backward, mode="any")

    def _before_backward(self, _: object) -> None:
        self.gather(Activity.BACKWARD)

    def _exchange(self, activity: Activity, values: Sequence[int]) -> tuple[list[Activity], list[list[int]]]:
        self._tables.reverse()
        table = self._tables[0].numpy()
        own = [_ACTIVITIES.index(activity), *values]
        table[self._host.rank, : len(own)] = own
        try:
            self._host.barrier()
        except RankEndedError as error:
            raise CoordinationError(
                f"local rank {self.rank} {activity.value} while another rank has ended, {_RULE}"
            ) from error
        codes, *columns = table[:, : len(own)].T.tolist()
        activities = [_ACTIVITIES[code] for code in codes]
        if activity is Activity.FORWARD:  # An idle rank is about to fill in.
            activities = [activity if of_rank is Activity.IDLE else of_rank for of_rank in activities]
        return activities, columns
