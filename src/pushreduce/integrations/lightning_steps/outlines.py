"""Separates nested values into named arrays of numbers and an outline of the structure around them.

For example, the value `{"loss": 0.5, "split": "train"}` with the name "out" has the outline `{"loss": _Leaf("out.loss",
...), "split": "train"}`, and one array, "out.loss". Ranks that compute different rows of a micro-batch get the same
outline. They merge their arrays, and `filled` puts the results back into the outline.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

import numpy as np
import torch


class _Leaf(NamedTuple):
    """The place of a named array in an outline."""

    name: str
    kind: Literal["tensor", "numpy", "python"]
    """What the value was before it became a tensor, and what `filled` turns it back into."""
    dtype: torch.dtype


def outline_of(value: Any, name: str, arrays: dict[str, Any]) -> Any:
    """Returns the outline of a value, and adds its numbers to `arrays` under names that begin with `name`.

    Raises:
        TypeError: If the value has anything but None, numbers, texts, arrays, dictionaries, lists and tuples,
            or if it has a complex or sparse tensor. Dictionaries must have texts or integers as their keys.
    """
    if value is None or isinstance(value, bool | str):
        return value
    if isinstance(value, torch.Tensor):
        return _leaf_of(value.detach(), name, "tensor", arrays)
    if isinstance(value, np.ndarray | np.generic):
        return _leaf_of(torch.tensor(_copy_of(value), device="cpu"), name, "numpy", arrays)
    types = set(map(type, value)) if type(value) is list else {type(value)}
    if types in ({int}, {float}):  # The value is a number, or a list of numbers of one type.
        return _leaf_of(torch.tensor(np.asarray(value), device="cpu"), name, "python", arrays)
    if type(value) is dict and all(isinstance(key, str | int) for key in value):
        return {key: outline_of(item, f"{name}.{key}", arrays) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(outline_of(item, f"{name}[{index}]", arrays) for index, item in enumerate(value))
    raise TypeError(f"{name} has a {type(value).__name__}")


def filled(outline: Any, arrays: Mapping[str, Any], devices: Mapping[str, torch.device]) -> Any:
    """Returns the value that an outline and its arrays describe. `devices` has each tensor's device by its name."""
    if isinstance(outline, _Leaf):
        array = arrays[outline.name]
        if not outline.dtype.is_floating_point:  # Merging has turned integers into floats.
            array = array.round()
        array = array.to(outline.dtype)
        if outline.kind == "tensor":
            return array.to(devices[outline.name])
        if outline.kind == "numpy":
            return array.numpy()[()]  # The empty index turns an array without dimensions into a scalar.
        return array.tolist()
    if isinstance(outline, dict):
        return {key: filled(item, arrays, devices) for key, item in outline.items()}
    if isinstance(outline, list | tuple):
        return type(outline)(filled(item, arrays, devices) for item in outline)
    return outline


def _copy_of(array: Any) -> Any:
    """Returns an array in the layout that torch needs, which has no negative strides and the machine's byte order."""
    return np.array(array, array.dtype.newbyteorder("="), order="C")


def _leaf_of(array: torch.Tensor, name: str, kind: Any, arrays: dict[str, Any]) -> _Leaf:
    """Adds an array to `arrays` under a name that is still free, and returns the leaf that refers to it."""
    if array.is_complex() or array.layout != torch.strided:
        raise TypeError(f"{name} has a complex or sparse tensor")
    while name in arrays:  # A pass may log the same name several times.
        name += "+"
    arrays[name] = array
    return _Leaf(name, kind, array.dtype)
