"""Reductions, gathers and broadcasts of tensors of any type, on any device. They are collective."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import reduce as fold

import torch

from pushreduce.algorithms.worker.coordinator import Coordinator, without_autograd
from pushreduce.communication.interface.communicator import Communicator, dtype_of_sum
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.torch_distributed.codec import pack_tensor, unpack_tensor

_LARGE_BYTES = 1 << 18
"""From this size on, an all-reduce is cheaper than sending every rank's tensor to every rank."""
_MAX_COPIED_BYTES = 1 << 24
"""The size up to which a script's tensor is averaged in host memory. A larger one has to share the link anyway."""
_COMBINE: dict[str, Callable[[torch.Tensor, torch.Tensor], torch.Tensor]] = {
    "sum": torch.add,
    "mean": torch.add,
    "product": torch.mul,
    "max": torch.maximum,
    "min": torch.minimum,
    "band": torch.bitwise_and,
    "bor": torch.bitwise_or,
    "bxor": torch.bitwise_xor,
}


def timed_call(coordinator: Coordinator, tensor: torch.Tensor | None = None) -> AbstractContextManager[None]:
    """Returns a context that times one of the script's collective calls.

    A large one counts as a wait for the link, because its bytes cost more than the call itself.
    """
    if tensor is None:
        return coordinator.stopwatch.waiting("calls", torch.device("cpu"))
    is_large = tensor.numel() * tensor.element_size() >= _LARGE_BYTES
    return coordinator.stopwatch.waiting("link" if is_large else "calls", tensor.device)


def reduce(
    coordinator: Coordinator, name: str, tensor: torch.Tensor, operation: str, *, may_overwrite: bool = False
) -> torch.Tensor:
    """Returns a tensor with the result of `operation` over all ranks, which is bitwise identical on each.

    Args:
        name: The name of the call, for error messages.
        operation: "sum", "mean", "product", "max", "min", "band", "bor" or "bxor".
        may_overwrite: Whether the result may be in the memory of `tensor`, which saves a large one its copies.
    """
    check_operation(name, operation)
    tensor = tensor.detach().to_dense()
    communicator = coordinator.communicator
    _count(coordinator, [tensor])
    coordinator.num_reduced_elements += tensor.numel()
    name = f"{name} of {describe(tensor)}" + ("" if operation == "mean" else f" by {operation}")
    if operation in ("sum", "mean") and tensor.is_floating_point() and tensor.nbytes >= _LARGE_BYTES:
        is_in_place = may_overwrite and tensor.is_contiguous() and not tensor.is_inference()
        with timed_call(coordinator, tensor), without_autograd():
            may_underflow = operation == "sum" and tensor.dtype == torch.float16
            peak = float(torch.linalg.vector_norm(tensor, math.inf)) if may_underflow else 0.0
            peaks = coordinator.all_gather_object(name, peak)
            # Writing through `.data` hides the change from autograd.
            result = tensor.data if is_in_place else tensor.clone(memory_format=torch.contiguous_format)
            values = result.view(-1)
            # An average on a GPU would queue behind an algorithm's gradients.
            sent = values.cpu() if coordinator.members and tensor.nbytes <= _MAX_COPIED_BYTES else values
            if may_underflow:
                _sum_float16(communicator, sent, peaks)
            else:
                communicator.average(sent, "user.mean", out=sent)
            if sent is not values:
                values.copy_(sent)
            return result.mul_(communicator.size) if operation == "sum" and not may_underflow else result
    with timed_call(coordinator, tensor):
        parts = [unpack_tensor(packed) for packed in coordinator.all_gather_object(name, pack_tensor(tensor))]
    return combine(parts, operation).to(tensor.device)


def _sum_float16(communicator: Communicator, values: torch.Tensor, peaks: list[float]) -> None:
    """Replaces `values` by their sum over all ranks, without losing the values whose mean is too small for float16.

    The values are scaled up first, by a power of two so that this is exact. If that would overflow the largest
    magnitude of any rank, which `peaks` lists, they travel in float32.
    """
    scale = 1 << (communicator.size - 1).bit_length()
    fits = all(scale * peak <= torch.finfo(torch.float16).max for peak in peaks)
    scaled = (values if fits else values.float()).mul_(scale)
    communicator.average(scaled, "user.mean", out=scaled)
    values.copy_(scaled.mul_(communicator.size / scale))


def check_operation(name: str, operation: str) -> None:
    """Raises UsageError if `reduce` does not know an operation."""
    if operation not in _COMBINE:
        raise UsageError(f"{name} cannot reduce by {operation}: use one of {', '.join(_COMBINE)}")


def combine(parts: list[torch.Tensor], operation: str) -> torch.Tensor:
    """Returns the reduction of the ranks' tensors. It does not communicate."""
    result = fold(_COMBINE[operation], [part.to(dtype_of_sum(part.dtype)) for part in parts])
    if operation == "mean":
        result = result / len(parts)
    return result.to(parts[0].dtype)


def gather(coordinator: Coordinator, name: str, tensor: torch.Tensor) -> list[torch.Tensor]:
    """Returns every rank's tensor in rank order, on this rank's device. The shapes may differ."""
    with timed_call(coordinator, tensor):
        parts = [
            unpack_tensor(packed).to(tensor.device)
            for packed in coordinator.all_gather_object(name, pack_tensor(tensor))
        ]
    _count(coordinator, parts)
    count_gathered(coordinator, tensor)
    return parts


def count_gathered(coordinator: Coordinator, tensor: torch.Tensor) -> None:
    """Notes that this rank contributes `tensor` to a gather, if it may be a batch of features."""
    if not (tensor.is_floating_point() and tensor.dim() > 1):
        return
    if tensor.requires_grad:
        coordinator.has_gathered_features = True
    if not torch.compiler.is_compiling():  # Each new count would be compiled again.
        coordinator.num_gathered_matrices += 1


def broadcast(coordinator: Coordinator, name: str, tensor: torch.Tensor, root: int) -> torch.Tensor:
    """Returns a copy of the tensor of rank `root`, on this rank's device."""
    check_root(coordinator, name, root)
    with timed_call(coordinator, tensor):
        own = pack_tensor(tensor) if coordinator.communicator.rank == root else None
        packed = coordinator.all_gather_object(f"{name} of {describe(tensor)} from rank {root}", own)[root]
    return unpack_tensor(packed).to(tensor.device)


def check_root(coordinator: Coordinator, name: str, root: int) -> None:
    """Raises UsageError if there is no rank `root`."""
    size = coordinator.communicator.size
    if not 0 <= root < size:
        raise UsageError(f"{name} names rank {root}, which does not exist: choose one from 0 to {size - 1}")


def _count(coordinator: Coordinator, parts: list[torch.Tensor]) -> None:
    if not any(member.is_in_consensus for member in coordinator.members.values()):
        coordinator.num_vector_calls += any(part.numel() > 1 for part in parts)


def describe(tensor: torch.Tensor) -> str:
    """Returns a text such as "float32[2, 3]"."""
    return f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"
