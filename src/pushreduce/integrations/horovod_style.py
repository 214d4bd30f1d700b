"""Collective calls under Horovod's names, so that a script can say `import pushreduce as hvd`.

All ranks must make each of these calls, at any point of a step. None of them disturbs an algorithm. The `name`
arguments are accepted for Horovod's sake and are not needed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

import torch

from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.errors import UsageError
from pushreduce.integrations import process
from pushreduce.integrations.collectives import tensors
from pushreduce.integrations.collectives.coordinator import Coordinator, coordinator_of
from pushreduce.integrations.optimizer import DistributedOptimizer
from pushreduce.integrations.worker import initial_state
from pushreduce.integrations.worker.worker import workers_of

T = TypeVar("T")
_Function = Callable[[torch.Tensor], torch.Tensor]
Average, Sum, Min, Max, Product = "mean", "sum", "min", "max", "product"


def allreduce(
    tensor: torch.Tensor, average: bool | None = None, name: str | None = None, *, op: str = Average
) -> torch.Tensor:
    """A new tensor with the mean over ranks, or the result of `op`. `average=False` sums."""
    op = Sum if average is False else op

    def reduce(own: torch.Tensor) -> torch.Tensor:
        return tensors.reduce(_coordinator(), "allreduce()", own, op)

    return _Linear.apply(tensor, reduce, reduce) if op in (Average, Sum) else reduce(tensor)


def allgather(tensor: torch.Tensor, name: str | None = None) -> torch.Tensor:
    """All ranks' tensors, concatenated along the first dimension, in which they may differ."""
    lengths: list[int] = []

    def gather(own: torch.Tensor) -> torch.Tensor:
        parts = tensors.gather(_coordinator(), "allgather()", own)
        lengths.extend(map(len, parts))
        return torch.cat(parts)

    return _Linear.apply(
        torch.atleast_1d(tensor), gather, lambda gradient: _mean(gradient).split(lengths)[process.rank()]
    )


def broadcast(tensor: torch.Tensor, root_rank: int = 0, name: str | None = None) -> torch.Tensor:
    """A copy of the tensor of rank `root_rank`."""
    return _Linear.apply(
        tensor,
        lambda own: tensors.broadcast(_coordinator(), "broadcast()", own, root_rank),
        lambda gradient: _mean(gradient) * (process.rank() == root_rank),
    )


def allgather_object(obj: T, name: str | None = None) -> list[T]:
    """Every rank's object, in rank order. It must be picklable."""
    return _coordinator().meet("allgather_object()", obj)


def broadcast_object(obj: T, root_rank: int = 0, name: str | None = None) -> T:
    """The object of rank `root_rank`. It must be picklable."""
    tensors.check_root(_coordinator(), "broadcast_object()", root_rank)
    own = obj if process.rank() == root_rank else None
    return _coordinator().meet(f"broadcast_object() from rank {root_rank}", own)[root_rank]


def barrier() -> None:
    """Returns when all ranks have called it."""
    _coordinator().meet("barrier()")


def broadcast_parameters(
    params: Mapping[str, torch.Tensor] | Iterable[tuple[str, torch.Tensor]], root_rank: int = 0
) -> None:
    """Overwrites a model's `state_dict()` or `named_parameters()` with those of rank 0."""
    _meet_for_rank_0("broadcast_parameters()", root_rank)
    values = list(dict(params).values())
    broadcast_tensors(process.own_communicator(), values, "user.parameters")
    addresses = {tensor.data_ptr() for tensor in values}
    for worker in workers_of(_coordinator()):
        if not addresses.isdisjoint(parameter.data_ptr() for parameter in worker.parameters):
            worker.request_restart()


def broadcast_optimizer_state(optimizer: torch.optim.Optimizer, root_rank: int = 0) -> None:
    """Overwrites an optimizer's state and learning rates with those of rank 0."""
    _meet_for_rank_0("broadcast_optimizer_state()", root_rank)
    initial_state.broadcast_optimizer_state(process.own_communicator(), optimizer, always=True)
    if isinstance(optimizer, DistributedOptimizer):
        optimizer.reset()


def _meet_for_rank_0(name: str, root_rank: int) -> None:
    if root_rank != 0:
        raise UsageError(f"{name} sends from rank 0 only: load on rank 0, and pass root_rank=0")
    _coordinator().meet(name)


class _Linear(torch.autograd.Function):
    """A collective call with a gradient, as Horovod's have. Contrastive losses rely on that."""

    @staticmethod
    def forward(
        context: Any, tensor: torch.Tensor, function: _Function, transposed: _Function
    ) -> torch.Tensor:
        context.transposed = transposed
        return function(tensor)

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        return context.transposed(gradient), None, None


def _mean(gradient: torch.Tensor) -> torch.Tensor:
    return tensors.reduce(_coordinator(), "the backward pass of a collective call", gradient, Average)


def _coordinator() -> Coordinator:
    return coordinator_of(process.own_communicator())
