"""Saves and loads the algorithm's part if a script calls the plain optimizer, before or after wrapping it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

from torch.optim import SGD, Optimizer

from pushreduce import patches, torch_private
from pushreduce.optimizer.resuming.part import STATE_KEY, AlgorithmState, StateKeeper, split

keepers: WeakSet[StateKeeper] = WeakSet()
"""The keeper of each `DistributedOptimizer`."""
_waiting: WeakKeyDictionary[Optimizer, AlgorithmState] = WeakKeyDictionary()
"""The parts that were loaded into optimizers which have not been wrapped yet."""
_loaded: WeakValueDictionary[int, Optimizer] = WeakValueDictionary()
"""The optimizers that have loaded a state since the patches were installed, by ID, since some cannot be hashed."""
_is_handled = ContextVar("is_handled", default=False)


def install() -> None:
    """Patches torch's base class. A hook would need the optimizer, which is unknown until it is wrapped."""
    patches.install("torch.optim:Optimizer.state_dict", _state_dict)
    patches.install("torch.optim:Optimizer.load_state_dict", _load_state_dict)


@contextmanager
def without_parts() -> Iterator[None]:
    """Makes plain optimizers behave as in torch, for a caller that handles the part itself."""
    token = _is_handled.set(True)
    try:
        yield
    finally:
        _is_handled.reset(token)


def keeper_of(optimizer: Optimizer) -> StateKeeper | None:
    """Finds the keeper from any wrapper, or from the wrapped optimizer. The first of a list stands for the list."""
    running = (keeper for keeper in list(keepers) if not keeper.worker.is_closed)
    return vars(optimizer).get("state_keeper") or next(
        (keeper for keeper in running if _are_one(keeper.optimizer, optimizer)), None
    )


def part_of(optimizer: Optimizer) -> AlgorithmState | None:
    """Returns the part to save with an optimizer's state."""
    if _is_handled.get():
        return None
    keeper = keeper_of(optimizer)
    return _waiting.get(optimizer) if keeper is None else keeper.save()


def load_part(optimizer: Optimizer, part: AlgorithmState | None) -> None:
    """Loads a part into the optimizer's algorithm, or keeps it until there is one."""
    _forget(optimizer)
    if (keeper := keeper_of(optimizer)) is None:
        if part:
            _waiting[optimizer] = part
            if torch_private.has_step_hooks(optimizer):  # Training without the algorithm outdates the part.
                optimizer.register_step_pre_hook(_forget)
    elif part or "state_keeper" in vars(optimizer):
        keeper.load(part)
    elif keeper.worker.algorithm.progress.samples == 0:
        keeper.warn_of_missing("the loaded state is that of a plain optimizer", "load that run's whole state")


def waiting_for(optimizer: Optimizer) -> AlgorithmState | None:
    """Returns the part that was loaded into a plain optimizer, if nothing has taken it."""
    return next((part for other, part in list(_waiting.items()) if _are_one(other, optimizer)), None)


def take_waiting(optimizer: Optimizer) -> AlgorithmState | None:
    """Returns the part that was loaded before `optimizer` was wrapped, and forgets it."""
    return next((_waiting.pop(other) for other in list(_waiting) if _are_one(other, optimizer)), None)


def has_trained(optimizer: Optimizer) -> bool:
    """Returns whether an optimizer has state from earlier steps. Some, such as Adagrad, have state from the start."""
    if any(isinstance(state, dict) and state and state.get("step", 1) for state in optimizer.state.values()):
        return True
    # Plain SGD has no state, so a load that came before the patches shows only in its groups.
    is_known = any(_are_one(other, optimizer) for other in list(_loaded.values()))
    is_plain_sgd = isinstance(optimizer, SGD) and not any(
        group["momentum"] for group in optimizer.param_groups
    )
    return is_plain_sgd and not is_known and torch_private.has_loaded_groups(optimizer)


def _are_one(first: Optimizer, second: Optimizer) -> bool:
    """Returns whether two optimizers are the same, apart from any wrappers.

    Wrappers have no common attribute for what they wrap, but all of them share its groups.
    """
    return (
        bool(first.param_groups and second.param_groups) and first.param_groups[0] is second.param_groups[0]
    )


def _forget(optimizer: Optimizer, *_: Any) -> None:
    _waiting.pop(optimizer, None)


def _state_dict(original: Callable[..., Any], self: Optimizer) -> Any:
    part = part_of(self)
    return {**original(self), STATE_KEY: part} if part else original(self)


def _load_state_dict(original: Callable[..., Any], self: Optimizer, state_dict: dict[str, Any]) -> None:
    if not _is_handled.get():
        state_dict, part = split(state_dict)
        load_part(self, part)
        _loaded[id(self)] = self
    original(self, state_dict)
