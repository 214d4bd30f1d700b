"""Makes `torch.distributed.checkpoint` save and restore the same as `torch.save` on rank 0 would.

Its helpers keep only torch's own entries of an optimizer's state. Its writer assumes that all ranks hold the same
tensors, and its reader fills in only the entries that a new optimizer already has. This module is imported when a
script imports that package.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from typing import Any

import torch
from torch import nn
from torch.distributed.checkpoint import DefaultSavePlanner
from torch.optim import Optimizer

from pushreduce import patches, torch_private
from pushreduce.algorithms.base.rank_local import rank_local_tensors, unwrapped
from pushreduce.algorithms.components.combined_optimizer import parameters_of, parts_of
from pushreduce.algorithms.worker.restoring import SIZES_KEY
from pushreduce.optimizer.resuming import plain_optimizer
from pushreduce.optimizer.resuming.part import STATE_KEY, is_key, outline_of, split

_Path = tuple[str | int, ...]
_Stored = dict[_Path, Any]
"""The checkpoint's description of each value, by the keys that lead to it."""


def install() -> None:
    """Patches the package. A second call does nothing."""
    helpers, planners = (
        f"torch.distributed.checkpoint.{module_name}" for module_name in ("state_dict", "default_planner")
    )
    patches.install(f"{helpers}:_init_optim_state", _create_state)
    patches.install(f"{helpers}:_get_optim_state_dict", _get_state)
    patches.install(f"{helpers}:_load_optim_state_dict", _set_state)
    patches.install("torch.distributed.checkpoint:async_save", _save_and_wait)
    patches.install(f"{planners}:DefaultSavePlanner.set_up_planner", _plan_saving)
    patches.install(f"{planners}:DefaultLoadPlanner.set_up_planner", _plan_loading)


# -- get_state_dict and set_state_dict -----------------------------------------------------------------------------


def _create_state(original: Callable[..., Any], optimizer: Optimizer) -> None:
    """Lets torch create the state of the wrapped optimizers directly, bypassing the algorithm.

    Torch creates the state by a step at a rate of 0, which the algorithm must neither count nor delay.
    """
    parameters = tuple(parameters_of(_unwrapped(optimizer)))
    versions = tuple(map(torch_private.version_of, parameters))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r".*\.step\(\) was called directly")
        for part in parts_of(_unwrapped(optimizer)):
            original(part)
    # The values are unchanged, so the guards must not take that step for a write by the script.
    torch_private.set_versions(parameters, versions)


def _get_state(
    original: Callable[..., Any], model: nn.Module, optimizers: Sequence[Optimizer], info: Any
) -> Any:
    parts = {
        _key_of(optimizer, info): part
        for optimizer in optimizers
        if (part := plain_optimizer.part_of(optimizer))
    }
    with plain_optimizer.without_parts():
        state = original(model, tuple(map(_unwrapped, optimizers)), info)
    if state:  # With some options, only rank 0 gets one.
        state |= (
            torch_private.tree_map_only(torch.Tensor, torch.Tensor.cpu, parts) if info.cpu_offload else parts
        )
    return state


def _set_state(
    original: Callable[..., Any],
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    state: dict[str, Any],
    info: Any,
) -> None:
    for optimizer in optimizers:
        part = state.get(_key_of(optimizer, info), state.get(STATE_KEY))
        if info.broadcast_from_rank0:
            outline = [outline_of(part)]
            torch.distributed.broadcast_object_list(outline, src=0)
            part = part if torch.distributed.get_rank() == 0 else outline[0]
        # A change of algorithm may overwrite torch's entries, and torch's step would outdate a part that waits.
        is_wrapped = plain_optimizer.keeper_of(optimizer) is not None
        if is_wrapped:
            plain_optimizer.load_part(optimizer, part)
        with plain_optimizer.without_parts():
            original(model, (_unwrapped(optimizer),), split(state)[0], info)
        if not is_wrapped:
            plain_optimizer.load_part(optimizer, part)


def _unwrapped(optimizer: Optimizer) -> Optimizer:
    keeper = plain_optimizer.keeper_of(optimizer)
    if keeper is None or len(keeper.optimizer.param_groups) != len(optimizer.param_groups):
        return optimizer
    return keeper.optimizer


def _key_of(optimizer: Optimizer, info: Any) -> str:
    """Names a part after one of the optimizer's parameters, because several optimizers may share a dictionary."""
    names = (
        name for parameter in parameters_of(optimizer) for name in info.fqn_param_mapping.get(parameter, ())
    )
    return f"{STATE_KEY}:{min(names, default='')}"


# -- save and load -------------------------------------------------------------------------------------------------


def _save_and_wait(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Replaces `async_save`, whose thread would make its collective calls at a different point on each rank."""
    # Another process may do the writing, and it has no patches.
    keywords["planner"] = keywords.get("planner") or DefaultSavePlanner()
    _prefer_rank_0(keywords["planner"])
    result = original(*arguments, **keywords)
    if not keywords.get("no_dist"):
        warnings.warn(
            "async_save() waits until the checkpoint is written, because its collective calls must not overlap with "
            "steps: to save in the background, call it on rank 0 only, with no_dist=True",
            stacklevel=3,
        )
        wait([getattr(result, "upload_completion", result)])
    return result


def _plan_saving(original: Callable[..., Any], self: Any, *arguments: Any, **keywords: Any) -> None:
    _prefer_rank_0(self)
    original(self, *arguments, **keywords)
    if not self.is_coordinator:  # A rank that writes a checkpoint of its own coordinates it.
        _warn_of_rank_local(
            [str(key) for key, value in self.state_dict.items() if type(value) is torch.Tensor]
        )


def _warn_of_rank_local(keys: list[str]) -> None:
    """Reports a rank-local tensor whose key lacks the rank's number, since torch stores each key only once."""
    for keeper in list(plain_optimizer.keepers):
        model = unwrapped(keeper.worker.algorithm.model)
        rank = keeper.worker.algorithm.communicator.rank
        local = rank_local_tensors(model)
        named = [*model.named_parameters(), *model.named_buffers()]
        for name in (name for name, parameter in named if parameter in local):
            prefixes = (key.removesuffix(name) for key in keys if f".{key}".endswith(f".{name}"))
            if any(rank not in map(int, re.findall(r"\d+", prefix)) for prefix in prefixes):
                warnings.warn(
                    f"'{name}' is rank-local, but torch.distributed.checkpoint keeps only one rank's value of each "
                    'key: save such tensors and their optimizer state under a key such as f"rank{rank}"',
                    stacklevel=1,
                )
                return


def _prefer_rank_0(planner: Any) -> None:
    """Makes the planner save rank 0's copy of each replicated tensor, if the ranks' copies may differ.

    Otherwise the ranks take turns, and Adam would divide one rank's first moment by another's second moment.
    """
    if not all(keeper.worker.algorithm.holds_shared_weights for keeper in list(plain_optimizer.keepers)):
        planner.dedup_save_to_lowest_rank = True


def _plan_loading(
    original: Callable[..., Any],
    self: Any,
    state_dict: Any,
    metadata: Any = None,
    *arguments: Any,
    **keywords: Any,
) -> None:
    if self.flatten_state_dict and isinstance(paths := getattr(metadata, "planner_data", None), dict):
        _make_room(
            state_dict, {paths.get(key, (key,)): entry for key, entry in metadata.state_dict_metadata.items()}
        )
    original(self, state_dict, metadata, *arguments, **keywords)


def _make_room(target: Any, stored: _Stored) -> None:
    """Gives each optimizer's state in `target` the entries that the checkpoint has for it."""
    if not isinstance(target, dict) or not any(
        str(key).partition(".")[0] == "param_groups" for key in target
    ):
        for key, child in _children(target):
            if isinstance(child, dict | list):
                _make_room(child, _below(stored, key))
        return
    keys = sorted({str(key) for key in [*target, *(path[0] for path in stored if path)] if is_key(key)})
    for key in keys:
        saved = _below(stored, key)
        own = (target.get(key) or {}).get("own")
        target[key] = _empty({path: entry for path, entry in saved.items() if path[0] != "own"})
        if not isinstance(own, dict):
            continue
        # The checkpoint has lost an own state's empty entries and integer keys, so only the algorithm knows its form.
        own = {name: value for name, value in own.items() if name != SIZES_KEY or ("own", name) in saved}
        shapes = {path: getattr(entry, "size", None) for path, entry in _below(saved, "own").items()}
        if dict(_shapes(own)) == shapes:
            target[key]["own"] = own
    if keys and target.get("state") == {}:
        target["state"] = _empty(_below(stored, "state"))
    elif keys and isinstance(target.get("state"), dict):
        _warn_of_unread(target, _below(stored, "state"))


def _warn_of_unread(target: dict[str, Any], stored: _Stored) -> None:
    """Warns if the checkpoint has optimizer state for a parameter that has none in `target`.

    Torch creates, and therefore reads, no state for a parameter of the optimizer that is still frozen.
    """
    # A caller that reads the whole checkpoint has placeholders in place of the lists.
    lists = [
        group["params"] for group in target.get("param_groups", ()) if isinstance(group.get("params"), list)
    ]
    in_groups = {str(name) for names in lists for name in names}
    if unread := (in_groups - set(map(str, target["state"]))) & {str(path[0]) for path in stored if path}:
        warnings.warn(
            f"torch.distributed.checkpoint does not read the optimizer's saved state for parameter {min(unread)}, "
            "which has none here: if it is to be trained, unfreeze it before you call get_state_dict()",
            stacklevel=1,
        )


def _children(value: Any) -> list[tuple[str | int, Any]]:
    if isinstance(value, dict):
        return [(str(key), item) for key, item in value.items()]
    is_split = isinstance(value, list) and any(
        isinstance(item, dict | torch.Tensor) or _children(item) for item in value
    )
    return list(enumerate(value)) if is_split else []


def _shapes(value: Any, path: _Path = ()) -> Iterator[tuple[_Path, torch.Size | None]]:
    if not (children := _children(value)) and not isinstance(value, dict):
        yield path, getattr(value, "shape", None)
    for key, child in children:
        yield from _shapes(child, (*path, key))


def _below(stored: _Stored, key: str | int) -> _Stored:
    return {path[1:]: entry for path, entry in stored.items() if path[:1] == (key,)}


def _empty(stored: _Stored) -> Any:
    """Returns nested dictionaries and lists into which the stored values can be read."""
    if (leaf := stored.get(())) is not None:
        return (
            torch.empty(leaf.size, dtype=leaf.properties.dtype, device="cpu")
            if hasattr(leaf, "size")
            else None
        )
    keys = dict.fromkeys(path[0] for path in stored)
    if indices := [key for key in keys if isinstance(key, int)]:
        return [_empty(_below(stored, index)) for index in range(max(indices) + 1)]
    return {key: _empty(_below(stored, key)) for key in keys}


install()
