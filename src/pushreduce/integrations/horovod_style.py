"""Collective calls with Horovod's names, so that a Horovod script can use `import pushreduce as hvd`.

All ranks must make the same calls in the same order, after `init()`. A call may come at any point of a training step
and does not disturb the algorithm. `allreduce` (mean and sum), `allgather` and `broadcast` are differentiable.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch

from pushreduce.algorithms.worker import optimizer_broadcast
from pushreduce.algorithms.worker.coordinator import Coordinator, coordinator_of
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer import process
from pushreduce.optimizer.collectives import tensors
from pushreduce.optimizer.collectives.differentiable import differentiable_call
from pushreduce.optimizer.guards.worker import workers_of
from pushreduce.optimizer.resuming.plain_optimizer import keeper_of
from pushreduce.uncompiled import uncompiled

# Horovod's names for the reductions of `allreduce`.
Average = "mean"
Sum = "sum"
Min = "min"
Max = "max"
Product = "product"


@uncompiled
def allreduce(
    tensor: torch.Tensor, average: bool | None = None, name: str | None = None, *, op: str = Average
) -> torch.Tensor:
    """Reduces a tensor over all ranks.

    Args:
        tensor: This rank's tensor, which is not modified. Its shape and dtype must be the same on all ranks.
        average: If it is False, the tensors are summed and `op` is ignored.
        name: Ignored. It is accepted for compatibility with Horovod.
        op: The reduction: `Average`, `Sum`, `Min`, `Max` or `Product`.

    Returns:
        A new tensor with the shape, dtype and device of `tensor`.
    """
    op = Sum if average is False else op

    def reduce(own: torch.Tensor) -> torch.Tensor:
        return tensors.reduce(_coordinator(), "allreduce()", own, op)

    # The gradient of a sum or mean over the ranks is the same reduction of the ranks' gradients.
    return differentiable_call(reduce, tensor, backward=reduce) if op in (Average, Sum) else reduce(tensor)


@uncompiled
def allgather(tensor: torch.Tensor, name: str | None = None) -> torch.Tensor:
    """Concatenates the tensors of all ranks along the first dimension, in rank order.

    Args:
        tensor: This rank's tensor. Only its first dimension may differ between ranks.
        name: Ignored. It is accepted for compatibility with Horovod.

    Returns:
        The concatenated tensor, on the device of `tensor`.
    """
    lengths: list[int] = []  # The forward pass notes each rank's number of rows here, for the backward pass.

    def gather(own: torch.Tensor) -> torch.Tensor:
        parts = tensors.gather(_coordinator(), "allgather()", own)
        lengths.extend(map(len, parts))
        return torch.cat(parts)

    def gradient_of_own_rows(gradient: torch.Tensor) -> torch.Tensor:
        """Averages the result's gradient over the ranks, and returns the rows that this rank has sent."""
        by_rank: tuple[torch.Tensor, ...] = _mean(gradient).split(lengths)
        return by_rank[process.rank()]

    return differentiable_call(gather, torch.atleast_1d(tensor), backward=gradient_of_own_rows)


@uncompiled
def broadcast(tensor: torch.Tensor, root_rank: int = 0, name: str | None = None) -> torch.Tensor:
    """Sends one rank's tensor to all ranks.

    Args:
        tensor: The tensor to send. The other ranks pass one of the same shape and dtype, which is not modified.
        root_rank: The rank that sends.
        name: Ignored. It is accepted for compatibility with Horovod.

    Returns:
        A copy of the root rank's tensor, on the device of `tensor`.
    """

    def send(own: torch.Tensor) -> torch.Tensor:
        return tensors.broadcast(_coordinator(), "broadcast()", own, root_rank)

    def gradient_of_input(gradient: torch.Tensor) -> torch.Tensor:
        # All ranks take part in the mean, but only the root rank's tensor has affected the result.
        weight = 1 if process.rank() == root_rank else 0
        return _mean(gradient) * weight

    return differentiable_call(send, tensor, backward=gradient_of_input)


@uncompiled
def allgather_object[T](obj: T, name: str | None = None) -> list[T]:
    """Gathers one Python object from every rank.

    Args:
        obj: This rank's object. It must be picklable, and on the torch backend it must be plain data: numbers, text,
            containers, paths, tensors, NumPy arrays, dataclasses, named tuples or enums.
        name: Ignored. It is accepted for compatibility with Horovod.

    Returns:
        The objects of all ranks, in rank order.
    """
    return _coordinator().all_gather_object("allgather_object()", obj)


@uncompiled
def broadcast_object[T](obj: T, root_rank: int = 0, name: str | None = None) -> T:
    """Sends one rank's Python object to all ranks.

    Args:
        obj: The object to send, of a type that `allgather_object` accepts. It is ignored on the other ranks.
        root_rank: The rank that sends.
        name: Ignored. It is accepted for compatibility with Horovod.

    Returns:
        A copy of the root rank's object.
    """
    tensors.check_root(_coordinator(), "broadcast_object()", root_rank)
    own = obj if process.rank() == root_rank else None
    return _coordinator().all_gather_object(f"broadcast_object() from rank {root_rank}", own)[root_rank]


@uncompiled
def barrier() -> None:
    """Waits until all ranks have called this function."""
    _coordinator().barrier("barrier()")


def broadcast_parameters(
    params: Mapping[str, torch.Tensor] | Iterable[tuple[str, torch.Tensor]], root_rank: int = 0
) -> None:
    """Overwrites a model's tensors, in place, with those of rank 0.

    If a `DistributedOptimizer` synchronises these tensors, its algorithm restarts from them at the next step. You do
    not need this call before training, because the constructor of `DistributedOptimizer` broadcasts the model.

    Args:
        params: The model's `state_dict()` or `named_parameters()`.
        root_rank: The rank that sends. Only 0 is supported.
    """
    _wait_for_rank_0("broadcast_parameters()", root_rank)
    values = list(dict(params).values())
    broadcast_tensors(process.own_communicator(), values, "user.parameters")
    # The tensors of `state_dict()` are not the parameters themselves, but share their memory.
    addresses = {tensor.data_ptr() for tensor in values}
    for worker in workers_of(_coordinator()):  # Each open `DistributedOptimizer` has one worker.
        if not addresses.isdisjoint(parameter.data_ptr() for parameter in worker.parameters):
            worker.request_restart()


def broadcast_optimizer_state(optimizer: torch.optim.Optimizer, root_rank: int = 0) -> None:
    """Overwrites an optimizer's state and hyperparameters, such as its learning rates, with those of rank 0.

    Args:
        optimizer: A torch optimizer. If it is a `DistributedOptimizer`, its algorithm restarts at the next step.
        root_rank: The rank that sends. Only 0 is supported.
    """
    _wait_for_rank_0("broadcast_optimizer_state()", root_rank)
    # With `always`, the hyperparameters are sent even if rank 0 has no state yet.
    optimizer_broadcast.broadcast_optimizer_state(process.own_communicator(), optimizer, always=True)
    # Only a `DistributedOptimizer`, or an optimizer that one wraps, has a keeper of the algorithm's state.
    if (keeper := keeper_of(optimizer)) is not None:
        keeper.worker.request_restart()
        keeper.completed_epochs = process.own_communicator().allgather(keeper.completed_epochs)[0]


def _wait_for_rank_0(name: str, root_rank: int) -> None:
    """Waits until all ranks have made the call with this name. Raises UsageError unless the root rank is 0."""
    if root_rank != 0:
        raise UsageError(f"{name} sends from rank 0 only: load on rank 0, and pass root_rank=0")
    _coordinator().barrier(name)


@uncompiled
def _mean(gradient: torch.Tensor) -> torch.Tensor:
    """Returns the mean of all ranks' gradients. It is collective."""
    return tensors.reduce(_coordinator(), "the backward pass of a collective call", gradient, Average)


def _coordinator() -> Coordinator:
    """Returns the object that matches this rank's collective calls with those of the other ranks."""
    return coordinator_of(process.own_communicator())
