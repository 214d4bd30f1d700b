"""Finds the averages of the weights (EMA, SWA) that callbacks, optimizers and similar objects keep.

Under DDP they are equal on all ranks. Here, each follows its own rank's weights. All ranks get that of rank 0.
Their mean would be wrong for the many scripts in which only rank 0 updates its copy.
"""

from __future__ import annotations

import re
import sys
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from types import FrameType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch import nn

from pushreduce.algorithms.base.consensus_buffers import is_statistic
from pushreduce.algorithms.base.differing import is_plain
from pushreduce.algorithms.base.rank_local import kept_apart_by_script
from pushreduce.communication.interface.remedies import remedy

_DEPTH = 2
"""The depth to which an object is searched for averages. It reaches `callback.ema.shadow_params`."""
_NUM_COMPARED = 4096
_MIN_COSINE = 0.5
_AVERAGING_CLASS = re.compile(r"EMA|Ema(?![a-z])|SWA|Averaged|MovingAverage")
_AVERAGING_NAME = re.compile(r"(^|[_.])(ema|swa|shadow|polyak|avg|averaged?)s?(_|\d|$)", re.IGNORECASE)
_MAX_TENSORS = 100_000
"""A longer list holds data, and would take long to search."""
_Named = dict[str, torch.Tensor]


class _Averages(SimpleNamespace):
    """The caller's variables whose names say that they are averages."""


class _Others(SimpleNamespace):
    """The caller's modules, lists and dictionaries whose names do not say that they are averages.

    A copy of the weights among them is reported, but never changed.
    """


def averages_of_caller() -> list[object]:
    """Returns the possible averages among the variables of the code that enters `consensus()`, and of its `self`.

    Libraries swap them in through `.data`, which leaves no trace, so a script that failed to pass one would get no
    warning. They are known by their own or their class's name, because another copy may be meant to stay as it is.
    """
    frame: FrameType = sys._getframe(1)
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in (
        "pushreduce",
        "contextlib",
        "torch",
    ):
        frame = frame.f_back
    variables = {**frame.f_globals, **frame.f_locals}
    variables |= {
        f"self.{name}": value for name, value in getattr(variables.get("self"), "__dict__", {}).items()
    }
    objects = []
    averages = _Averages()
    others = _Others()
    for name, value in sorted(variables.items()):
        if _AVERAGING_CLASS.search(type(value).__name__):
            objects.append(value)
        elif _AVERAGING_NAME.search(name):
            vars(averages)[name] = value
        elif issubclass(type(value), nn.Module | dict | list | tuple):
            vars(others)[name] = value
    return [*objects, averages, others]


def is_unknown(name: str) -> bool:
    """Returns whether a tensor from `find_averages` is part of a copy that may or may not be an average."""
    return name.startswith(f"{_Others.__name__}#")


def warn_of_unknown(names: Iterable[str]) -> None:
    """Names the variables that hold these tensors, which are unknown and differ between ranks."""
    paths = [name.split(".")[1:] for name in names]
    for variable in sorted({".".join(path[:2] if path[0] == "self" else path[:1]) for path in paths}):
        warnings.warn(
            f"'{variable}' holds a copy of the weights that differs between ranks: if you evaluate or save it, "
            + remedy(f"call consensus({variable}), which gives all ranks that of rank 0"),
            stacklevel=1,
        )


def find_averages(
    model: nn.Module, holders: Sequence[object], skipped: set[torch.Tensor]
) -> tuple[_Named, _Named]:
    """Returns the tensors of the copies of the model that the holders are, or have among their attributes.

    Args:
        skipped: Tensors that are no copies, such as the parameters of a second model of the same shape.

    Returns:
        The weights and running statistics, and the other buffers, by names that are the same on all ranks.
    """
    weights: _Named = {}
    buffers: _Named = {}
    live = [tensor for tensor in [*model.parameters(), *model.buffers()] if is_plain(tensor)]
    seen = {tensor.data_ptr() for tensor in live}
    shapes = {tensor.shape for tensor in live}
    local_shapes = {tensor.shape for tensor in kept_apart_by_script(model)}
    buffer_names = dict(model.named_buffers()).keys()
    counts: Counter[str] = Counter()  # Positions would not do, as rank 0 may have more callbacks.
    for holder in holders:
        counts[kind := type(holder).__name__] += 1
        for path, found in _collections(holder, f"{kind}#{counts[kind]}", _DEPTH):
            local: set[torch.Tensor] = set()
            if isinstance(found, nn.Module):
                named: _Named = dict(found.named_parameters())
                own_buffers = dict(found.named_buffers())
                if (
                    found is model
                    or not named
                    or any(is_plain(p) and p.shape not in shapes for p in named.values())
                ):
                    continue
                local = local.union(*map(kept_apart_by_script, found.modules()))
            elif _are_weights(list(found.values()), model):
                named = found
                own_buffers = {name: found[name] for name in found.keys() & buffer_names}
            else:
                continue
            for name, tensor in {**named, **own_buffers}.items():
                if tensor in skipped or not is_plain(tensor) or tensor.data_ptr() in seen:
                    continue
                seen.add(tensor.data_ptr())
                # Without a list of its own, only the shape tells which tensors belong to one rank.
                if not (tensor in local if local else tensor.shape in local_shapes):
                    has_mean = name not in own_buffers or is_statistic(name, tensor)
                    (weights if has_mean else buffers)[f"{path}.{name}"] = tensor
    return weights, buffers


def _collections(value: Any, path: str, depth: int) -> Iterator[tuple[str, nn.Module | _Named]]:
    """Yields the modules, and the lists and dictionaries of tensors, that are at most `depth` attributes away."""
    if isinstance(value, nn.Module):
        yield path, value
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        if 0 < len(items) <= _MAX_TENSORS and all(
            isinstance(item, torch.Tensor) and is_plain(item) for item in items
        ):
            names = value if all(isinstance(key, str) for key in value) else map(str, range(len(value)))
            yield path, dict(zip(names, items, strict=True))
    elif depth > 0 and not isinstance(value, type | ModuleType):
        for name, attribute in list(getattr(value, "__dict__", {}).items()):
            yield from _collections(attribute, f"{path}.{name}", depth - 1)


def _are_weights(tensors: list[torch.Tensor], model: nn.Module) -> bool:
    """Tells a copy of the weights from other tensors of their shapes, such as gradients or one layer's history."""
    live = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    plain = [tensor for _, tensor in live if is_plain(tensor)]
    if not Counter(tensor.shape for tensor in tensors) <= Counter(tensor.shape for tensor in plain):
        return False
    if len(tensors) == 1 and sum(tensor.requires_grad for tensor in plain) > 1:
        return False
    largest = max(tensors, key=lambda tensor: tensor.numel() if tensor.is_floating_point() else 0)

    def sample(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.detach().flatten()[:: tensor.numel() // _NUM_COMPARED + 1].float().cpu()

    return any(
        torch.cosine_similarity(sample(largest), sample(tensor), dim=0) > _MIN_COSINE
        for tensor in plain
        if tensor.shape == largest.shape
    )
