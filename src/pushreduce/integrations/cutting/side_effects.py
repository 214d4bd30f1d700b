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
        self._num_steps = 0
        self._is_watching = False
        self._named: set[str] = set()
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
            before = _random_state(device) if self._is_watching else None
            yield
            if before is not None:
                self._has_drawn |= _random_state(device) != before

    @contextmanager
    def watching(self, source: WholeMicroBatches) -> Iterator[None]:
        """Returns the context of all passes of a step. In steps 1, 2, 4 and so on, the ranks exchange what they see."""
        self._num_steps += 1
        self._is_watching = self._num_steps.bit_count() == 1
        if not self._is_watching:
            yield
            return
        state = SavedState(source.worker.model, self._owners, has_filled_caches=self._num_steps > 1)
        yield
        own = (
            self._has_drawn,
            state.changed_buffers(),
            state.changed_weights(),
            state.changed_attributes(self._merged),
        )
        told = source.worker.coordinator.meet("the side effects of a step", own)
        have_drawn, buffers, weights, attributes = zip(*told, strict=True)
        if any(have_drawn):
            source.note_difference("random draws such as dropout differ")
        if source.is_repeated_everywhere:
            return
        if names := self._new_among(buffers):
            source.note_difference(f"the buffers {names} are updated from each host's own micro-batches")
        if names := self._new_among(weights):
            source.note_difference(f"each host's own passes change the weights {names}")
        if names := self._new_among(attributes):
            source.note_difference(f"the values in {names} come from each host's own passes")

    def _new_among(self, names_by_rank: Sequence[Sequence[str]]) -> str:
        """Returns the first few names that are new as a list in a sentence, or "" if there are none."""
        names = list(
            dict.fromkeys(name for each in names_by_rank for name in each if name not in self._named)
        )
        self._named.update(names)
        if len(names) > _MAX_NAMES:
            names[_MAX_NAMES - 1 :] = [f"{len(names) - _MAX_NAMES + 1} others"]
        return listed(names, "and") if names else ""


def _random_state(device: torch.device) -> list[Any]:
    of_gpu = torch.cuda.get_rng_state(device).tolist() if device.type == "cuda" else None
    return [*Generators().state(), of_gpu]
