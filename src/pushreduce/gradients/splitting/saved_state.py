"""Finds and undoes the changes that a pass makes to a model's buffers and to the attributes of a script's objects.

The script's objects are those of the user's own code, as opposed to libraries.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Collection, Sequence
from copy import copy
from functools import cache
from types import CellType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.utils.data import Dataset

from pushreduce import torch_private
from pushreduce.algorithms.base.differing import is_plain
from pushreduce.communication.runtime.job.own_code import is_own_module

_CONTAINERS = (dict, list, set, deque)
_MAX_DEPTH = 4
"""The number of nested containers that are saved, enough for the lists in `trainer._metrics["train"]`."""
_MAX_VISITED_ITEMS = 100
"""The length up to which a container's items are saved too. A longer container may hold a data set."""
_MAX_COPIED_INTEGERS = 1 << 20
_MAX_COPIED_FLOATS = 1 << 26
"""The sizes up to which tensors of integers and of floats are copied. Larger ones hold quantised weights or data."""
_NUM_SAMPLED_WEIGHTS = 64
"""About how many elements of each parameter are kept in order to notice a change."""
_OF_EVERY_MODULE = frozenset(vars(nn.Module()))
"""The names of the attributes that torch itself keeps in every module."""


class SavedState:
    """A copy of the attributes of a model's modules and of some further objects, such as its trainer.

    Create it before a pass. Afterwards, the `changed_` methods name what the pass has changed, and `restore` undoes it.

    It copies numbers, tensors other than parameters, and Python's containers of those. It also follows the attributes
    to objects of the script's own classes, and to the global and enclosed variables of their code. Of each parameter it
    keeps only a few elements, which can show a change but cannot undo it.

    Args:
        owners: The objects besides the model whose attributes are saved.
        has_filled_caches: Whether an earlier step has run. If so, a changed attribute of a library's layer is taken to
            be a cache, and is not reported. In the script's own modules, every change is then reported, even in a
            buffer that is not saved with the model.
    """

    def __init__(
        self, model: nn.Module, owners: Sequence[object] = (), *, has_filled_caches: bool = False
    ) -> None:
        self._model = model
        roots = [model, *owners]
        self._owners = _reachable_from(roots)
        """The roots, and all torch modules and objects of the script that they lead to."""
        self._of_script = [
            owner for owner in self._owners if _is_of_script(owner) or any(owner is root for root in roots)
        ]
        """The owners that the caller has given or that the script has defined."""
        self._has_filled_caches = has_filled_caches
        self._containers: dict[int, tuple[Any, Any]] = {}
        """Each container with a shallow copy of it, by its identity."""
        self._tensors: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}
        """Each tensor with a copy of its values on the CPU, by its identity."""
        for owner in self._owners:
            self._save(vars(owner), _MAX_DEPTH)
        self._variables = [
            (name, cell, cell.cell_contents) for owner in self._owners for name, cell in _cells_of(owner)
        ]
        """The name, the cell and the saved value of each variable that the script's functions enclose."""
        for _, _, value in self._variables:
            self._save(value, _MAX_DEPTH - 1)  # A variable is saved as deeply as one attribute.
        self._buffers = self._watched_buffers()
        self._weights = self._sample_of_weights()

    def _save(self, value: Any, depth: int) -> None:
        """Copies a tensor, or a container and its contents down to `depth` levels of containers."""
        if isinstance(value, torch.Tensor):
            if _is_copied(value) and id(value) not in self._tensors:
                self._tensors[id(value)] = value, value.detach().to("cpu", copy=True)
        elif isinstance(value, _CONTAINERS) and depth and id(value) not in self._containers:
            self._containers[id(value)] = value, _shallow_copy(value)
            # Only an owner's `vars()` has the full depth. Its attributes are visited, however many they are.
            holds_attributes = depth == _MAX_DEPTH
            if holds_attributes or len(value) <= _MAX_VISITED_ITEMS:
                for item in _items_of(value):
                    self._save(item, depth - 1)

    def _watched_buffers(self) -> dict[str, torch.Tensor]:
        """Returns the buffers whose changes are reported.

        Non-persistent buffers may be caches, and are left out. With `has_filled_caches`, those of the script's own
        modules and of the model's top module are included.
        """
        non_persistent_names = torch_private.unsaved_buffer_names(self._model)
        script_modules = [
            owner for owner in self._of_script if isinstance(owner, nn.Module) and self._has_filled_caches
        ]
        script_buffer_ids = {
            id(buffer) for module in script_modules for buffer in module.buffers(recurse=False)
        }
        return {
            name: buffer
            for name, buffer in self._model.named_buffers()
            if name not in non_persistent_names or id(buffer) in script_buffer_ids
        }

    def _sample_of_weights(self) -> list[tuple[str, nn.Parameter, torch.Tensor]]:
        """Returns a name, the parameter and a copy of some elements, for each parameter of the owners.

        Comparing torch's version counters would be cheaper, but they do not show a write to `.data`.
        """
        names = {parameter: name for name, parameter in self._model.named_parameters()}
        # A module outside the model, such as a teacher in a loss, lends its class's name to its parameters.
        for module in (owner for owner in self._owners if isinstance(owner, nn.Module)):
            for name, parameter in module.named_parameters(prefix=type(module).__name__, recurse=False):
                names.setdefault(parameter, name)
        # `is_plain` leaves out what is no ordinary array in memory, such as a lazy or quantised parameter.
        return [
            (name, parameter, _some_elements_of(parameter))
            for parameter, name in names.items()
            if is_plain(parameter)
        ]

    def changed_buffers(self) -> list[str]:
        """Returns the names of the model's buffers that have changed."""
        now = dict(self._model.named_buffers())
        return [name for name, saved in self._buffers.items() if self._differs(saved, now.get(name))]

    def changed_weights(self, ignored: Collection[torch.Tensor] = frozenset()) -> list[str]:
        """Returns the names of the parameters that have changed, which `restore` cannot undo."""
        # A cast is no change. bitsandbytes casts the bias of a quantised layer in its first pass.
        return [
            name
            for name, parameter, before in self._weights
            if parameter not in ignored
            and not _are_equal(before.to(parameter.dtype), _some_elements_of(parameter))
        ]

    def changed_attributes(self, ignored: Collection[str] = ()) -> list[str]:
        """Returns the numbers, tensors and containers that have changed, with names such as `Model.outputs`.

        It covers the attributes and variables that existed when the state was saved, apart from the
        attributes whose names are `ignored`.
        """
        names = []
        # With `has_filled_caches`, a changed attribute of a library's layer is taken to be a cache.
        watched = self._of_script if self._has_filled_caches else self._owners
        for owner in watched:
            _, saved_attributes = self._containers[id(vars(owner))]
            for name, value in saved_attributes.items():
                is_of_torch = isinstance(owner, nn.Module) and name in _OF_EVERY_MODULE
                if not is_of_torch and name not in ignored and self._differs(value, vars(owner).get(name)):
                    is_global = isinstance(owner, ModuleType)
                    names.append(name if is_global else f"{type(owner).__name__}.{name}")
        names += [name for name, cell, value in self._variables if self._differs(value, cell.cell_contents)]
        return list(dict.fromkeys(names))

    def _differs(self, before: Any, now: Any) -> bool:
        """Returns whether `now` differs from the contents that the object `before` had when it was saved.

        Only numbers and the saved tensors and containers are compared. Anything else counts as unchanged.
        `before` is the original object and not its copy, which is looked up by the object's identity.
        """
        if id(before) in self._tensors:
            _, values = self._tensors[id(before)]
            return not (isinstance(now, torch.Tensor) and _are_equal(values, now))
        if id(before) in self._containers:
            _, items = self._containers[id(before)]
            if not isinstance(now, _CONTAINERS) or len(items) != len(now):
                return True
            return any(map(self._differs, _items_of(items), _items_of(now), strict=False))
        is_number = isinstance(before, int | float) and not isinstance(before, bool)
        if not is_number or before is now:  # The test of identity keeps an untouched NaN from differing.
            return False
        return not (isinstance(now, int | float) and before == now)

    def restore(self) -> None:
        """Gives all saved attributes, variables and tensors their earlier values, but not the parameters."""
        # The containers include each owner's `vars()`, so this also restores attributes that were assigned.
        for container, items in self._containers.values():
            _refill(container, items)
        for _, cell, value in self._variables:
            cell.cell_contents = value
        for tensor, values in self._tensors.values():
            if not _are_equal(values, tensor):
                # Assigning to `.data` keeps the tensor object, to which others may refer. Unlike
                # `copy_`, it also works if the shape has changed.
                tensor.data = values.to(tensor.device, copy=True)


def _reachable_from(owners: Sequence[object]) -> list[object]:
    """Returns the owners, and all torch modules and objects of the script that they lead to, such as a loss."""
    found = {id(owner): owner for owner in owners}
    waiting = list(owners)
    while waiting:
        owner = waiting.pop()
        for neighbour in _neighbours_of(owner):
            if id(neighbour) not in found and (isinstance(neighbour, nn.Module) or _is_of_script(neighbour)):
                found[id(neighbour)] = neighbour
                waiting.append(neighbour)
    return list(found.values())


def _neighbours_of(owner: object) -> list[object]:
    """Returns what an object's code can reach in one step: its attributes, its methods and its variables."""
    found = list(vars(owner).values())
    if isinstance(owner, FunctionType):
        module_with_globals = sys.modules.get(owner.__module__)
        enclosed_values = [cell.cell_contents for _, cell in _cells_of(owner)]
        return [*found, module_with_globals, *enclosed_values]
    if isinstance(owner, ModuleType):
        return found
    for kind in filter(_is_script_class, type(owner).__mro__):
        found += vars(kind).values()  # These are the methods and class attributes that the script defines.
    return [*found, *owner.children()] if isinstance(owner, nn.Module) else found


def _cells_of(owner: object) -> list[tuple[str, CellType]]:
    """Returns a function's enclosed variables that have a value, with their names."""
    if not isinstance(owner, FunctionType):
        return []
    cells = zip(owner.__code__.co_freevars, owner.__closure__ or (), strict=True)
    return [(name, cell) for name, cell in cells if _is_filled(cell)]


def _is_filled(cell: CellType) -> bool:
    """Returns whether an enclosed variable has a value. It has none before its assignment or after `del`."""
    try:
        cell.cell_contents  # noqa: B018  # Reading is the only way to find out.
    except ValueError:
        return False
    return True


def _is_of_script(value: object) -> bool:
    """Returns whether the value is a function, a Python module or an object in which the script may keep values.

    Data sets are left out, because a loader's threads may be using them.
    """
    kind = type(value)
    if kind is FunctionType:
        return _is_script_module(value.__module__)
    if kind is ModuleType:
        return _is_script_module(vars(value).get("__name__"))
    has_script_type = kind is SimpleNamespace or _is_script_class(kind)
    return has_script_type and not isinstance(value, Dataset | type) and hasattr(value, "__dict__")


@cache
def _is_script_module(name: str | None) -> bool:
    """Returns whether the imported Python module of this name is the user's own code, and no library."""
    return name is not None and is_own_module(name)


def _is_script_class(kind: type) -> bool:
    return _is_script_module(kind.__module__)


def _some_elements_of(parameter: nn.Parameter) -> torch.Tensor:
    """Returns a copy of some evenly spaced elements of a parameter."""
    # `| 1` makes the stride odd, so that it does not stay in a few columns of a matrix whose width is a power of two.
    stride = (parameter.numel() // _NUM_SAMPLED_WEIGHTS) | 1
    return parameter.data.flatten()[::stride].clone()  # `.data` keeps the copy out of autograd.


def _is_copied(tensor: torch.Tensor) -> bool:
    """Returns whether a tensor is saved: it must be of moderate size, no parameter, and plain.

    A plain tensor is an ordinary array in memory, unlike a sparse, quantised, lazy or meta tensor.
    """
    if isinstance(tensor, nn.Parameter) or not is_plain(tensor):
        return False
    return tensor.numel() <= (_MAX_COPIED_FLOATS if tensor.is_floating_point() else _MAX_COPIED_INTEGERS)


def _are_equal(values: torch.Tensor, tensor: torch.Tensor) -> bool:
    """Returns whether a tensor still has the saved values. NaN counts as equal to NaN."""
    if (values.shape, values.dtype) != (tensor.shape, tensor.dtype):
        return False
    now = tensor.detach().to(values.device)
    are_both_nan = (values != values) & (now != now)
    return bool(((values == now) | are_both_nan).all())


def _items_of(container: Any) -> Any:
    """Returns the values of a dictionary, or the elements of any other container."""
    return container.values() if isinstance(container, dict) else container


def _shallow_copy(container: Any) -> Any:
    # A subclass of dict, such as a model's output, may need arguments or refuse changes.
    return dict(container) if isinstance(container, dict) else copy(container)


def _has_same_keys(now: dict[Any, Any], before: dict[Any, Any]) -> bool:
    """Returns whether two dictionaries of one size have the very same keys, in the same order."""
    return all(key is earlier for key, earlier in zip(now, before, strict=True))


def _refill(container: Any, items: Any) -> None:
    """Gives a container its saved items back, in place."""
    has_same_items = len(container) == len(items) and all(
        now is before for now, before in zip(_items_of(container), _items_of(items), strict=True)
    )
    if has_same_items and (not isinstance(container, dict) or _has_same_keys(container, items)):
        return
    if isinstance(container, dict):
        # Emptying an object's attributes first would disturb other threads.
        for key in container.keys() - items.keys():
            del container[key]
        for key, value in items.items():
            container[key] = value
        if not _has_same_keys(container, items):  # The order matters to a cache that evicts its oldest entry.
            for key in items:
                container[key] = container.pop(key)
        return
    container.clear()
    if isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)
