"""Several optimizers over different parameters of one model, such as Muon and AdamW, as one optimizer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, MutableMapping, Sequence
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.base.local_update import clear_gradients
from pushreduce.communication.interface.errors import UsageError

_FURTHER = "further_entries"
"""The key under which a state dictionary holds what the optimizers save beside their state and groups."""


class CombinedOptimizer(torch.optim.Optimizer):
    """An optimizer that has the parameter groups of all `optimizers`, in order, and steps each of them.

    Raises:
        UsageError: If there is no optimizer, or if two of them train the same parameter.
    """

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        if not optimizers:
            raise UsageError("the list of optimizers is empty: give DistributedOptimizer at least one")
        self.optimizers: list[torch.optim.Optimizer] = []
        super().__init__([{"params": []}], {})  # This sets up the hooks.
        self.optimizers = list(optimizers)
        if len(set(parameters_of(self))) < sum(
            len(set(parameters_of(optimizer))) for optimizer in optimizers
        ):
            raise UsageError("two of the optimizers train the same parameter: give each parameter to one")
        self.state = _JointState(self.optimizers)  # type: ignore[assignment]
        self.defaults = {
            key: value
            for key, value in optimizers[0].defaults.items()
            if all(key in optimizer.defaults for optimizer in optimizers)
        }

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    @param_groups.setter
    def param_groups(self, groups: list[dict[str, Any]]) -> None:
        remaining = iter(groups)
        for optimizer in self.optimizers:
            optimizer.param_groups = [next(remaining) for _ in optimizer.param_groups]

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group if there is only one optimizer. With several, it is unclear which should train it."""
        if len(self.optimizers) > 1:
            raise UsageError(
                "add_param_group() cannot tell which optimizer of the list should train the group: call it on that "
                "optimizer"
            )
        for optimizer in self.optimizers:  # There is none yet if the caller is torch's constructor.
            optimizer.add_param_group(param_group)

    def zero_grad(self, set_to_none: bool = True) -> None:
        for optimizer in self.optimizers:
            clear_gradients(optimizer, set_to_none)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        assert closure is None, "DistributedOptimizer calls the closure"
        for optimizer in self.optimizers:
            optimizer.step()

    def state_dict(self) -> dict[str, Any]:
        """Returns the state in torch's format, with the parameters numbered consecutively across all optimizers."""
        joint: dict[str, Any] = {"state": {}, "param_groups": [], _FURTHER: []}
        first = 0
        for optimizer in self.optimizers:
            own = dict(optimizer.state_dict())
            joint["state"] |= {first + index: state for index, state in own.pop("state").items()}
            joint["param_groups"] += [_renumbered(group, first) for group in own.pop("param_groups")]
            joint[_FURTHER].append(own)
            first += len(parameters_of(optimizer))
        return joint

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if len(state_dict["param_groups"]) != len(self.param_groups):
            raise UsageError(
                f"the state has {len(state_dict['param_groups'])} parameter groups, but the optimizers have "
                f"{len(self.param_groups)}: load a state that was saved with the same list of optimizers"
            )
        groups = iter(state_dict["param_groups"])
        saved = state_dict["state"]
        further = state_dict.get(_FURTHER, [{}] * len(self.optimizers))
        for optimizer, own in zip(self.optimizers, further, strict=True):
            # The saved keys are numbers, or names if they come from a distributed checkpoint.
            own_groups = [next(groups) for _ in optimizer.param_groups]
            numbers = {key: i for i, key in enumerate(key for group in own_groups for key in group["params"])}
            state = {number: saved[key] for key, number in numbers.items() if key in saved}
            own_groups = [
                {**group, "params": [numbers[key] for key in group["params"]]} for group in own_groups
            ]
            optimizer.load_state_dict({**own, "state": state, "param_groups": own_groups})


class _JointState(MutableMapping[torch.Tensor, Any]):
    """Reads and writes a parameter's state in the optimizer that trains it."""

    def __init__(self, optimizers: list[torch.optim.Optimizer]) -> None:
        self._optimizers = optimizers
        self._owners: dict[torch.Tensor, torch.optim.Optimizer] = {}

    def _owner_of(self, parameter: torch.Tensor) -> torch.optim.Optimizer:
        if parameter not in self._owners:  # An optimizer may have got another group.
            self._owners = {owned: owner for owner in self._optimizers for owned in parameters_of(owner)}
        return self._owners[parameter]

    def __getitem__(self, parameter: torch.Tensor) -> Any:
        return self._owner_of(parameter).state[parameter]

    def __setitem__(self, parameter: torch.Tensor, state: Any) -> None:
        self._owner_of(parameter).state[parameter] = state

    def __delitem__(self, parameter: torch.Tensor) -> None:
        del self._owner_of(parameter).state[parameter]

    def __contains__(self, parameter: Any) -> bool:
        return any(parameter in optimizer.state for optimizer in self._optimizers)

    def get(self, parameter: torch.Tensor, default: Any = None) -> Any:
        return self[parameter] if parameter in self else default  # Reading would create an entry

    def __iter__(self) -> Iterator[torch.Tensor]:
        return (
            parameter
            for owner in self._optimizers
            for parameter in parameters_of(owner)
            if parameter in owner.state
        )

    def __len__(self) -> int:
        return sum(1 for _ in self)


def parameters_of(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    """Returns the parameters of all groups, in order."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def parts_of(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Returns the optimizers that `optimizer` combines, or a list that holds only `optimizer`."""
    return optimizer.optimizers if isinstance(optimizer, CombinedOptimizer) else [optimizer]


def _renumbered(group: dict[str, Any], offset: int) -> dict[str, Any]:
    return {**group, "params": [index + offset for index in group["params"]]}
