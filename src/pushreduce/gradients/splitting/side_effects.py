"""Finds out what a trainer's passes do besides adding up gradients, and names what then differs from one machine."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from pushreduce.gradients.micro_batches import DividedMicroBatches
from pushreduce.gradients.splitting.saved_state import SavedState
from pushreduce.optimizer.batches.random_state import Generators
from pushreduce.settings.error_text import listed

_MAX_NAMES = 3
"""The largest number of names that one message lists."""


class SideEffects:
    """Observes one rank's passes during one training.

    The caller runs all passes of a step inside `watching`, and each single pass inside `seeded`. If the passes draw
    random numbers, or change buffers, weights or attributes, that is reported as a difference from one machine.

    Args:
        owners: The objects besides the model in which a pass may keep values, such as the trainer.
        merged: The names of the attributes that are not reported, because the caller merges them between the ranks.
    """

    def __init__(self, owners: Sequence[object] = (), merged: Collection[str] = ()) -> None:
        self._owners = owners
        self._merged = merged
        self._num_steps = 0
        self._is_watching = False
        self._reported: set[str] = set()
        """The buffers, weights and attributes that have been reported already."""
        self._has_drawn = False
        """Whether a watched pass of this rank has drawn random numbers."""

    @contextmanager
    def seeded(self, device: torch.device, *numbers: int) -> Iterator[None]:
        """Returns the context of one pass, whose random draws depend only on the given numbers.

        Dropout on a CPU would otherwise make the next epoch's order depend on the ranks' speeds, and equal GPUs would
        all draw the same masks.

        It seeds torch's generators of the CPU and of `device`, and restores only the CPU's afterwards. In a
        watched step, it also notes whether the pass has drawn from them, or from Python's or NumPy's.

        Args:
            numbers: The integers that identify the pass, such as the job's seed, the step and the slice.
        """
        with torch.random.fork_rng(devices=[]):
            seed = hash(numbers)
            torch.default_generator.manual_seed(seed)
            if device.type == "cuda":
                torch.cuda.manual_seed(seed)
            before = random_state(device) if self._is_watching else None
            yield
            if before is not None:
                self._has_drawn |= random_state(device) != before

    @contextmanager
    def watching(self, divider: DividedMicroBatches) -> Iterator[None]:
        """Returns the context of all passes of a step.

        Copying the state takes time, so only steps 1, 2, 4, 8 and so on are watched. In those steps, leaving the
        context is collective: the ranks exchange what their passes have changed.

        Args:
            divider: Divides the micro-batches among the ranks, and reports what differs from one machine.
        """
        self._num_steps += 1
        self._is_watching = self._num_steps.bit_count() == 1
        if not self._is_watching:
            yield
            return
        state = SavedState(divider.model, self._owners, has_filled_caches=self._num_steps > 1)
        yield
        local_effects = (
            self._has_drawn,
            state.changed_buffers(),
            state.changed_weights(divider.combiner.shared_writes),
            state.changed_attributes(self._merged),
        )
        by_rank = divider.coordinator.all_gather_object("the side effects of a step", local_effects)
        have_drawn, buffers, weights, attributes = zip(*by_rank, strict=True)
        if any(have_drawn):
            divider.notices.note_difference("random draws such as dropout differ")
        if divider.is_repeated_everywhere:  # Every rank computes all micro-batches, as one machine does.
            return
        if names := self._new_among(buffers):
            divider.notices.note_difference(
                f"the buffers {names} are updated from each host's own micro-batches"
            )
        if names := self._new_among(weights):
            divider.notices.note_difference(f"each host's own passes change the weights {names}")
        if names := self._new_among(attributes):
            divider.notices.note_difference(f"the values in {names} come from each host's own passes")

    def _new_among(self, names_by_rank: Sequence[Sequence[str]]) -> str:
        """Returns the names that have not been reported yet, and marks them as reported.

        The result is a phrase such as "a, b and 3 others", or "" if no name is new.
        """
        names = list(
            dict.fromkeys(
                name for rank_names in names_by_rank for name in rank_names if name not in self._reported
            )
        )
        self._reported.update(names)
        if len(names) > _MAX_NAMES:
            shown = names[: _MAX_NAMES - 1]
            names = [*shown, f"{len(names) - len(shown)} others"]
        return listed(names, "and") if names else ""


def random_state(device: torch.device) -> list[Any]:
    """Returns the states of the global generators and of the device's, in a form that `!=` can compare."""
    gpu_state = torch.cuda.get_rng_state(device).tolist() if device.type == "cuda" else None
    return [*Generators().state(), gpu_state]
