"""Follows the checkpoints that a script under `--ddp` loads and saves, because other hosts may lack them."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from pushreduce import patches
from pushreduce.communication.runtime.script_notes import Note
from pushreduce.run.ddp import other_paths
from pushreduce.run.trainers.loaded_weights import LoadedWeights, path_of, tell_agent


class Checkpoints(LoadedWeights):
    """The checkpoints of this rank."""

    may_differ = False
    """Whether the ranks have weights of their own, so that each may have saved its own file under one name."""

    def watch(self) -> None:
        super().watch()
        patches.install("torch:save", _save, layer="ddp")

    def _after_load(self, path: str, checkpoint: Any) -> Any:
        if not self.may_differ:
            self._report(path)
        return other_paths.as_here(checkpoint)

    def note_comparison(self) -> None:
        """Tells the agent that the ranks have compared their checkpoints, so that it leaves those alone."""
        tell_agent(Note("compared"))


def _save(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> None:
    original(*arguments, **keywords)
    if path := path_of(arguments[1] if len(arguments) > 1 else keywords.get("f")):
        tell_agent(Note("saved", os.path.abspath(path)))
