"""Finds out what a trainer's passes do besides adding up gradients, and names what then differs from one machine."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from pushreduce.engine.batches.micro_batches import WholeMicroBatches
from pushreduce.engine.batches.random_state import Generators
from pushreduce.integrations.cutting.saved_state import SavedState
from pushreduce.settings.error_text import listed

_MAX_NAMES = 3


class SideEffects:
    """One rank's observer of its passes, for one training.

    Args:
        owners: The objects besides the model in which a pass may keep values, such as the trainer.
        merged: The attributes that the caller gives one machine's values itself.
    """

    def __init__(self, owners: Sequence[object] = (), merged: Collection[str] = ()) -> None:
        self._owners = owners
        self._merged = merged
        self._has_watched = False
        self._has_drawn = False

    @contextmanager
    def seeded(self, device: torch.device, *numbers: int) -> Iterator[None]:
        """Returns the context of one pass, whose random draws depend only on the given numbers.

        Dropout on a CPU would otherwise make the next epoch's order depend on the ranks' speeds, and equal GPUs would
        all draw the same masks.
        """
        with torch.random.fork_rng(devices=[]):
            seed = hash(numbers)
            torch.default_generator.manual_seed(seed)
            if device.type == "cuda":
                torch.cuda.manual_seed(seed)
            before = None if self._has_watched else _random_state(device)
            yield
            if before is not None:
                self._has_drawn |= _random_state(device) != before

    @contextmanager
    def watching(self, source: WholeMicroBatches) -> Iterator[None]:
        """Returns the context of all passes of a step. After the first step, all ranks exchange what they have seen."""
        if self._has_watched:
            yield
            return
        state = SavedState(source.worker.model, self._owners)
        yield
        self._has_watched = True
        own = self._has_drawn, state.changed_buffers(), state.changed_attributes(self._merged)
        told = source.worker.coordinator.meet("the side effects of the first step", own)
        have_drawn, buffers, attributes = zip(*told, strict=True)
        if any(have_drawn):
            source.note_difference("random draws such as dropout differ")
        if source.is_repeated_everywhere:
            return
        if names := _some_of(buffers):
            source.note_difference(f"the buffers {names} are updated from each host's own micro-batches")
        if names := _some_of(attributes):
            source.note_difference(f"the values in {names} come from each host's own passes")


def _random_state(device: torch.device) -> list[Any]:
    of_gpu = torch.cuda.get_rng_state(device).tolist() if device.type == "cuda" else None
    return [*Generators().state(), of_gpu]


def _some_of(names_by_rank: Sequence[Sequence[str]]) -> str:
    """Returns the first few names as a list in a sentence, or "" if there are none."""
    names = list(dict.fromkeys(name for each in names_by_rank for name in each))
    if len(names) > _MAX_NAMES:
        names[_MAX_NAMES - 1 :] = [f"{len(names) - _MAX_NAMES + 1} others"]
    return listed(names, "and") if names else ""
