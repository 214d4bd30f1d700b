"""Follows the checkpoints that a script under `--ddp` loads and saves, because other hosts may lack them.

A file counts as a checkpoint if it holds a model or its weights. Files of data do not count, because each host may have
its own.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

from pushreduce import patches
from pushreduce.communication.runtime import local_files
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.runtime.script_notes import Note
from pushreduce.integrations.ddp import other_paths

_MAX_DEPTH = 2
_MAX_ITEMS = 30
"""The number of a container's items that are searched, so that a large file of data costs no time."""


class Checkpoints:
    """The checkpoints of this rank."""

    def __init__(self) -> None:
        self.loaded: dict[str, str] = {}
        """The digests of the checkpoints that have been loaded, by their absolute paths."""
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
        if os.path.isfile(self.last_file) and _holds_weights(result, _MAX_DEPTH):
            path = os.path.abspath(self.last_file)
            with suppress(OSError):  # Another rank may just have removed it.
                self.loaded[path] = local_files.digest_of(path)
                _tell_agent(Note("loaded", path, self.loaded[path]))
            return other_paths.as_here(result)
        return result

    def note_comparison(self) -> None:
        """Tells the agent that the ranks have compared their checkpoints, so that it does not repeat a warning."""
        _tell_agent(Note("compared"))


def _holds_weights(value: Any, depth: int) -> bool:
    """Returns whether a loaded value is a module or its state, or has one within so many levels of containers."""
    # The result of `state_dict()` keeps that attribute in a file, unless the script has renamed its keys.
    if isinstance(value, sys.modules["torch"].nn.Module) or (
        isinstance(value, dict) and hasattr(value, "_metadata")
    ):
        return True
    if isinstance(value, Mapping):
        if any(str(key).endswith(".weight") for key in islice(value, _MAX_ITEMS)):
            return True
        value = list(islice(value.values(), _MAX_ITEMS))
    items = value[:_MAX_ITEMS] if depth and isinstance(value, list | tuple) else ()
    return any(_holds_weights(item, depth - 1) for item in items)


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
