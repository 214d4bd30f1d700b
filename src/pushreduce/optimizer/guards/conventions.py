"""Reads the attributes by which a script controls DDP.

A script that has dropped its wrapper sets them on the model itself, and a compiled model passes them on to that model.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakSet

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.early_average import EarlyAverage
from pushreduce.algorithms.base.rank_local import IGNORED, rank_local_tensors, unwrapped
from pushreduce.communication.interface.broadcast import digest_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import remedy


def copies_buffers(module: nn.Module) -> bool:
    """Returns whether a wrapper's or a model's attributes ask for rank 0's buffers in every step."""
    return bool(vars(module).get("forward_sync_buffers", vars(module).get("broadcast_buffers", True)))


class Conventions:
    """The attributes of one model and of its passive wrappers."""

    def __init__(self, model: nn.Module) -> None:
        self.model = unwrapped(model)
        self.wrappers: WeakSet[nn.Module] = WeakSet()
        self._overwritten: set[str] = set()

    def requires_gradient_sync(self) -> bool:
        """Returns False if `require_backward_grad_sync` says that this backward pass only accumulates."""
        if not vars(self.model).get("require_backward_grad_sync", True):
            return False
        return not self.wrappers or not any(wrapper.only_accumulates for wrapper in self.wrappers)

    @contextmanager
    def noting_overwritten(self, rank: int) -> Iterator[None]:
        """Surrounds the first broadcast, since a script may say only afterwards that buffers are each rank's own."""
        before = self._digests() if rank > 0 else {}
        yield
        if before:
            self._overwritten = {name for name, _ in before.items() - self._digests().items()}

    def check_first_step(self, algorithm: Algorithm) -> None:
        """Raises UsageError if the script has asked for something that cannot be done any more, or not at all."""
        if algorithm.communicator.size == 1:
            return
        local = rank_local_tensors(self.model)
        for parameter in algorithm.parameters.parameters:
            if parameter in local:
                raise UsageError(
                    f"{algorithm.name_of(parameter)} was put in {IGNORED} after it had been copied from rank 0: set "
                    f"that list before {_start_of_training()}"
                )
            if algorithm.replicas_are_identical and hasattr(parameter, "_in_backward_optimizers"):
                raise UsageError(
                    f"{algorithm.name_of(parameter)} is updated inside backward(), before its gradient is averaged: "
                    "remove _apply_optimizer_in_backward, and give the parameter to the wrapped optimizer"
                )
        if isinstance(algorithm, EarlyAverage):
            algorithm.leave_buffers(local)
        for name, buffer in self.model.named_buffers():
            if name in self._overwritten and (buffer in local or not self.copies_buffers()):
                warnings.warn(
                    f"buffer '{name}' is not to be broadcast, but it has been replaced by that of rank 0: to keep each "
                    f"rank's own, put it in the model's {IGNORED} before {_start_of_training()}",
                    stacklevel=1,
                )
                break

    def copies_buffers(self) -> bool:
        """Returns whether the steps copy rank 0's buffers. Only an algorithm that averages early does so."""
        return all(map(copies_buffers, (self.model, *self.wrappers)))

    def _digests(self) -> dict[str, bytes]:
        return {
            name: digest_of(buffer)
            for name, buffer in self.model.named_buffers()
            if type(buffer) is torch.Tensor
            and buffer.layout == torch.strided
            and buffer.numel()
            and not buffer.is_meta
        }


def _start_of_training() -> str:
    return remedy("you wrap the optimizer", if_unchanged="training begins")
