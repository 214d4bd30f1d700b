"""Follows the checkpoints that a script loads, so that the agents can compare them between the hosts.

A file counts as a checkpoint if it holds a model or its weights. Files of data do not count, because each host may have
its own.
"""

from __future__ import annotations

import os
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from importlib import import_module
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from pushreduce import patches
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.host_facts import digest
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.runtime.script_notes import Note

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


class LoadedWeights(ABC):
    """The checkpoints that this rank has loaded."""

    def __init__(self) -> None:
        self.loaded: dict[str, Content] = {}
        """The contents of the checkpoints, by their absolute paths."""
        self.last_file = ""
        """The file that the script has read last, from which a state that is being loaded probably comes."""

    def watch(self) -> None:
        """Replaces the functions that load. Torch must have been imported."""
        patches.install("torch:load", self._load, layer="run")
        patches.after_import("safetensors.torch", self._watch_safetensors)

    def _watch_safetensors(self) -> None:
        patches.install("safetensors.torch:load_file", self._load, in_all_modules=False, layer="run")

    def _load(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        result = original(*arguments, **keywords)
        self.last_file = path_of(arguments[0] if arguments else keywords.get("f", keywords.get("filename")))
        if os.path.isfile(self.last_file) and (states := list(_states_in(result, _MAX_DEPTH))):
            path = os.path.abspath(self.last_file)
            self.loaded[path] = _content_of(states, has_more=not _holds_only_models(result))
            return self._after_load(path, result)
        return result

    @abstractmethod
    def _after_load(self, path: str, checkpoint: Any) -> Any:
        """Handles a checkpoint that has just been loaded, and returns what the script gets."""

    def _report(self, path: str) -> None:
        content = self.loaded[path]
        tell_agent(Note("loaded", path, f"{content.layout} {content.weights}"))

    def note_training(self) -> None:
        """Tells the agent that training has begun, so that it compares all checkpoints that the ranks have not."""
        tell_agent(Note("trains"))


class WeightsBeforeSteps(LoadedWeights):
    """The checkpoints of a script for one device, which are reported once a step follows their loading.

    The ranks compare only the model that they train, and not a teacher or any other model beside it. What is loaded
    after the last step does not matter, because the first host then computes what one machine would.
    """

    def __init__(self) -> None:
        super().__init__()
        self._unreported: list[str] = []
        self._watches_steps = False

    def _after_load(self, path: str, checkpoint: Any) -> Any:
        if not self._watches_steps:
            self._watches_steps = True
            import_module("torch.optim.optimizer").register_optimizer_step_pre_hook(self._before_step)
        self._unreported.append(path)
        return checkpoint

    def _before_step(self, *_: object) -> None:
        if not self._unreported:
            return
        if _have_common_weights():
            for path in self._unreported:
                self._report(path)
            self.note_training()
        self._unreported.clear()


def _have_common_weights() -> bool:
    """Returns whether the ranks train together, and none has a reason to load weights of its own."""
    # This module is imported before torch.
    from pushreduce.algorithms.base.rank_local import rank_local_tensors
    from pushreduce.optimizer.resuming.plain_optimizer import keepers
    from pushreduce.optimizer.trainers import open_means

    running = [keeper for keeper in keepers if not keeper.worker.is_closed]
    if any(mean.has_own_checkpoint or rank_local_tensors(mean.model) for mean in open_means):
        return False
    return bool(running or open_means) and all(
        keeper.worker.algorithm.holds_shared_weights
        and not keeper.has_own_checkpoint
        and not rank_local_tensors(keeper.worker.model)
        for keeper in running
    )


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


def path_of(file: Any) -> str:
    """Returns the path of a file that is given by its path or is open, or "" if it has none."""
    path = file if isinstance(file, str | os.PathLike) else getattr(file, "name", "")
    return os.fsdecode(path) if isinstance(path, str | os.PathLike) else ""


def tell_agent(note: Note) -> None:
    """Passes a note to this host's agent, if there is one."""
    if has_agent():
        client().notes.add(note)
