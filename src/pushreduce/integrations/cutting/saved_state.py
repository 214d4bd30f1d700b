"""Finds and undoes the changes that a pass makes to a model's buffers and to the attributes of a script's objects."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from copy import copy
from typing import Any

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.differing import is_plain

_CONTAINERS = (dict, list, set, deque)
_MAX_DEPTH = 4
"""It reaches the lists in `trainer._metrics["train"]`."""
_MAX_VISITED_ITEMS = 100
"""A longer container may hold a data set. It is copied, but not its items."""
_MAX_COPIED_INTEGERS = 1 << 20
"""A larger tensor of integers holds quantised weights or data."""


class SavedState:
    """A copy of the attributes of a model's modules and of some further objects, such as its trainer.

    It covers numbers, tensors other than parameters, and Python's containers of those.
    """

    def __init__(self, model: nn.Module, owners: Sequence[object] = ()) -> None:
        self._model = model
        self._owners = _with_their_modules([model, *owners])
        self._containers: dict[int, tuple[Any, Any]] = {}
        """Each container with a shallow copy of it, by its identity."""
        self._tensors: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        for owner in self._owners:
            self._save(vars(owner), _MAX_DEPTH)
        self._buffers = self._stored_buffers()

    def _save(self, value: Any, depth: int) -> None:
        if isinstance(value, torch.Tensor):
            if _is_copied(value):
                self._tensors[id(value)] = value, value.detach().to("cpu", copy=True)
        elif isinstance(value, _CONTAINERS) and depth and id(value) not in self._containers:
            self._containers[id(value)] = value, _shallow_copy(value)
            for each in _items_of(value) if len(value) <= _MAX_VISITED_ITEMS or depth == _MAX_DEPTH else ():
                self._save(each, depth - 1)

    def _stored_buffers(self) -> dict[str, torch.Tensor]:
        """Returns the buffers that belong to the model's saved weights. The others are caches."""
        unsaved = torch_private.unsaved_buffer_names(self._model)
        return {name: each for name, each in self._model.named_buffers() if name not in unsaved}

    def changed_buffers(self) -> list[str]:
        """Returns the names of the model's buffers that have changed."""
        now = self._stored_buffers()
        return [name for name, each in self._buffers.items() if self._differs(each, now.get(name))]

    def changed_attributes(self, ignored: Collection[str] = ()) -> list[str]:
        """Returns the numbers, tensors and containers that have changed, with names such as `Model.outputs`."""
        names = []
        for owner in self._owners:
            _, before = self._containers[id(vars(owner))]
            for name, value in before.items():
                is_of_torch = isinstance(owner, nn.Module) and name in _OF_EVERY_MODULE
                if not is_of_torch and name not in ignored and self._differs(value, vars(owner).get(name)):
                    names.append(f"{type(owner).__name__}.{name}")
        return list(dict.fromkeys(names))

    def _differs(self, before: Any, now: Any) -> bool:
        if id(before) in self._tensors:
            _, values = self._tensors[id(before)]
            return not (isinstance(now, torch.Tensor) and _are_equal(values, now))
        if id(before) in self._containers:
            _, items = self._containers[id(before)]
            if not isinstance(now, _CONTAINERS) or len(items) != len(now):
                return True
            return any(map(self._differs, _items_of(items), _items_of(now)))
        is_number = isinstance(before, int | float) and not isinstance(before, bool)
        return is_number and before is not now and not (isinstance(now, int | float) and before == now)

    def restore(self) -> None:
        """Gives all attributes their saved values."""
        for container, items in self._containers.values():
            _refill(container, items)
        for tensor, values in self._tensors.values():
            if not _are_equal(values, tensor):
                tensor.data = values.to(tensor.device, copy=True)


_OF_EVERY_MODULE = frozenset(vars(nn.Module()))


def _with_their_modules(owners: Sequence[object]) -> list[object]:
    """Returns the objects, and all modules in their attributes, such as a trainer's loss or metrics."""
    found = {id(each): each for each in owners}
    for owner in owners:
        for each in (owner, *vars(owner).values()):
            if isinstance(each, nn.Module):
                found.update({id(module): module for module in each.modules()})
    return list(found.values())


def _is_copied(tensor: torch.Tensor) -> bool:
    if isinstance(tensor, nn.Parameter) or not is_plain(tensor):
        return False
    return tensor.is_floating_point() or tensor.numel() <= _MAX_COPIED_INTEGERS


def _are_equal(values: torch.Tensor, tensor: torch.Tensor) -> bool:
    if (values.shape, values.dtype) != (tensor.shape, tensor.dtype):
        return False
    now = tensor.detach().cpu()
    are_both_nan = (values != values) & (now != now)
    return bool(((values == now) | are_both_nan).all())


def _items_of(container: Any) -> Any:
    return container.values() if isinstance(container, dict) else container


def _shallow_copy(container: Any) -> Any:
    # A subclass of dict, such as a model's output, may need arguments or refuse changes.
    return dict(container) if isinstance(container, dict) else copy(container)


def _refill(container: Any, items: Any) -> None:
    is_unchanged = len(container) == len(items) and all(
        now is before for now, before in zip(_items_of(container), _items_of(items), strict=True)
    )
    if is_unchanged:
        return
    if isinstance(container, dict):
        # Emptying an object's attributes first would disturb other threads.
        for key in container.keys() - items.keys():
            del container[key]
        for key, value in items.items():
            container[key] = value
        return
    container.clear()
    if isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)
