"""Whether what the optimizer trains is still what travels, looked at in every step.

A layer unfrozen midway, or a parameter with other memory, would go on training on every rank for itself, and nobody
would hear of it. Looking costs a comparison of addresses: a fraction of a microsecond a parameter.
"""

from __future__ import annotations

from typing import NoReturn

import torch
from torch import nn

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.flat import FlatParameters

_REMEDY = "finish() on all ranks and make the algorithm anew after such a change"


class TrainableSet:
    """What an optimizer trains of a model, as it was when the algorithm was made.

    Args:
        model: gives the names.
        optimizer: over parameters of the model.
        travelling: the model's trainable parameters.

    Raises:
        ValueError: the optimizer trains what is none of the model's parameters.
    """

    def __init__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, travelling: FlatParameters
    ) -> None:
        self._model, self._optimizer = model, optimizer
        self._in_optimizer = self._find_in_optimizer()
        self._ids = list(map(id, self._in_optimizer))
        ids_travelling = set(map(id, travelling.parameters))
        self._others = [parameter for parameter in self._in_optimizer if id(parameter) not in ids_travelling]
        for parameter in self._others:
            if parameter.requires_grad:
                raise UsageError(
                    f"{self.name(parameter)} is trained by the optimizer, but is none of the model's parameters: it "
                    "would differ by rank; make it one"
                )

    def check(self, travelling: FlatParameters) -> None:
        """Raises ValueError where it is not what it was, or not where `travelling` has put it; names the tensor."""
        if (
            list(map(torch.Tensor.data_ptr, travelling.parameters)) != travelling.addresses
            or list(map(id, self._find_in_optimizer())) != self._ids
            or any(parameter.requires_grad for parameter in self._others)
        ):
            self._refuse(travelling)

    def _refuse(self, travelling: FlatParameters) -> NoReturn:
        for moved, address in zip(travelling.parameters, travelling.addresses, strict=True):
            if moved.data_ptr() != address:
                raise UsageError(
                    f"{self.name(moved)} no longer lies in the memory that travels (model.to() or .half(), or its "
                    f".data was replaced): {_REMEDY}"
                )
        for parameter in self._others:
            if parameter.requires_grad:
                raise UsageError(f"{self.name(parameter)} was frozen and is to be trained now: {_REMEDY}")
        now = self._find_in_optimizer()
        new = [parameter for parameter in now if id(parameter) not in self._ids]
        if new:
            raise UsageError(f"{self.name(new[0])} has come into the optimizer: {_REMEDY}")
        gone = [each for each in self._in_optimizer if id(each) not in map(id, now)]
        what = self.name(gone[0]) if gone else "a parameter"
        raise UsageError(f"{what} has left its place in the optimizer: {_REMEDY}")

    def _find_in_optimizer(self) -> list[torch.Tensor]:
        return [parameter for group in self._optimizer.param_groups for parameter in group["params"]]

    def name(self, wanted: torch.Tensor) -> str:
        """In words."""
        for name, parameter in self._model.named_parameters():
            if parameter is wanted:
                return f"parameter '{name}'"
        return f"a parameter of shape {tuple(wanted.shape)}"
