"""Follows the checkpoints that a script under `--ddp` loads and saves, because other hosts may lack them.

A file counts as a checkpoint if it holds a model or its weights. Files of data do not count, because each host may have
its own.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from pushreduce import patches
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.host_facts import digest
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.runtime.script_notes import Note
from pushreduce.integrations.ddp import other_paths

if TYPE_CHECKING:
    import torch

_MAX_DEPTH = 2
_MAX_ITEMS = 30
"""The number of a container's items that are searched, so that a large file of data costs no time."""
_VALUES_PER_TENSOR = 64


class Content(NamedTuple):
    """What a checkpoint holds. It leaves out what ranks save differently, such as random states and running means."""

    layout: str
    """A digest of the names and shapes of its weights. Two shards of a model differ in it."""
    weights: str
    """A digest of their values."""
    has_more: bool
    """Whether it holds more than a model, such as the number of an epoch."""


class Checkpoints:
    """The checkpoints of this rank."""

    def __init__(self) -> None:
        self.loaded: dict[str, Content] = {}
        """The contents of the checkpoints that have been loaded, by their absolute paths."""
        self.may_differ = False
        """Whether the ranks have weights of their own, so that each may have saved its own file under one name."""
        self.last_file = ""
        """The file that the script has read last, from which a state that is being loaded probably comes."""

    def watch(self) -> None:
        """Replaces the functions that load and save. Torch must have been imported."""
        patches.install("torch:load", self._load, layer="ddp")
        patches.install("torch:save", _save, layer="ddp")
        patches.after_import("safetensors.torch", self._watch_safetensors)

    def _watch_safetensors(self) -> None:
        patches.install("safetensors.torch:load_file", self._load, in_all_modules=False, layer="ddp")

    def _load(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        result = original(*arguments, **keywords)
        self.last_file = _path_of(arguments[0] if arguments else keywords.get("f", keywords.get("filename")))
        if os.path.isfile(self.last_file) and (states := list(_states_in(result, _MAX_DEPTH))):
            path = os.path.abspath(self.last_file)
            self.loaded[path] = content = _content_of(states, has_more=not _holds_only_models(result))
            if not self.may_differ:
                _tell_agent(Note("loaded", path, f"{content.layout} {content.weights}"))
            return other_paths.as_here(result)
        return result

    def note_comparison(self) -> None:
        """Tells the agent that the ranks have compared their checkpoints, so that it leaves those alone."""
        _tell_agent(Note("compared"))

    def note_training(self) -> None:
        """Tells the agent that the first step is over, so that it compares all checkpoints that the ranks have not."""
        _tell_agent(Note("trains"))


def _is_model(value: Any) -> bool:
    """Returns whether a loaded value is a module or its state."""
    if isinstance(value, sys.modules["torch"].nn.Module):
        return True
    # The result of `state_dict()` keeps that attribute in a file, unless the script has renamed its keys.
    if not isinstance(value, Mapping):
        return False
    names = (str(key).rpartition(".")[2] for key in islice(value, _MAX_ITEMS))
    return hasattr(value, "_metadata") or "weight" in names


def _holds_only_models(value: Any) -> bool:
    return _is_model(value) or (isinstance(value, Mapping) and all(map(_is_model, value.values())))


def _states_in(value: Any, depth: int) -> Iterator[Mapping[Any, Any]]:
    """Yields the state of each model that a loaded value is, or has within so many levels of containers."""
    if _is_model(value):
        yield value if isinstance(value, Mapping) else value.state_dict()
    elif depth and isinstance(value, Mapping | list | tuple):
        for item in islice(value.values() if isinstance(value, Mapping) else value, _MAX_ITEMS):
            yield from _states_in(item, depth - 1)


def _content_of(states: Iterable[Mapping[Any, Any]], *, has_more: bool) -> Content:
    is_tensor = sys.modules["torch"].is_tensor
    tensors = [(str(name), value) for state in states for name, value in state.items() if is_tensor(value)]
    # A state does not say which of its tensors are buffers, in which the ranks may differ.
    weights = [(name, tensor) for name, tensor in tensors if "weight" in name] or tensors
    layout = [(name, tuple(tensor.shape)) for name, tensor in weights]
    return Content(
        digest(ascii(layout).encode()), digest_of_weights(tensor for _, tensor in weights), has_more
    )


def digest_of_weights(tensors: Iterable[torch.Tensor]) -> str:
    """Returns a digest of some evenly spaced values of each tensor."""
    from pushreduce.algorithms.base.differing import is_plain  # This module is imported before torch.

    samples = (
        tensor.detach().flatten()[:: tensor.numel() // _VALUES_PER_TENSOR + 1].tolist()
        for tensor in tensors
        if is_plain(tensor)
    )
    return digest(ascii(list(samples)).encode())


def _save(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> None:
    original(*arguments, **keywords)
    if path := _path_of(arguments[1] if len(arguments) > 1 else keywords.get("f")):
        _tell_agent(Note("saved", os.path.abspath(path)))


def _path_of(file: Any) -> str:
    """Returns the path of a file that is given by its path or is open, or "" if it has none."""
    path = file if isinstance(file, str | os.PathLike) else getattr(file, "name", "")
    return os.fsdecode(path) if isinstance(path, str | os.PathLike) else ""


def _tell_agent(note: Note) -> None:
    if has_agent():
        client().notes.add(note)
