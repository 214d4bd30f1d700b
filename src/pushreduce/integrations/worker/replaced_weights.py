"""Notices when a script has replaced the weights, by `load_state_dict` or by any other large write.

A small write between steps, such as a clamp, simply becomes part of the worker's next local update. That is not enough
for a replacement: the messages in flight, and an algorithm's own copies of the weights (EASGD's centre, DiLoCo's outer
weights), would pull the model back. So after a replacement all ranks restart the algorithm at the new weights.
"""

from __future__ import annotations

import functools
import math
from typing import Any
from weakref import WeakSet

import torch
from torch import nn

from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.integrations.worker.sample import ParameterSample

_TIMES_THE_USUAL = 4.0
"""A clamp moves the weights back by at most the last step, so it stays below this."""
_MEMORY = 0.9
_in_use: WeakSet[ReplacedWeights] = WeakSet()


class ReplacedWeights:
    """Compares a sample of the parameters with what the algorithm left there."""

    def __init__(self, flat: FlatParameters) -> None:
        self._parameters, self._sample = set(flat.parameters), ParameterSample(flat)
        self._usual = 0.0
        """The largest recent movement by a step or by a write."""
        self.accept()
        _watch_loads()
        _in_use.add(self)

    def are_loaded(self) -> bool:
        """Whether `load_state_dict` has set the present weights. Weights that were swapped in and out do not count."""
        return self._has_loaded and (self.are_changed() or not self._load_has_changed_them)

    def are_replaced(self) -> bool:
        """Whether the weights were loaded, or have moved much farther since `accept` than they usually do."""
        return self.are_loaded() or self._distance() > _TIMES_THE_USUAL * self._usual

    def are_changed(self) -> bool:
        """Whether any sampled value has changed since `accept`."""
        return self._distance() > 0

    def note_write(self) -> None:
        """Takes the present values as the reference, and the script's change to them as a usual one."""
        self._usual = max(self._usual, self._distance())
        self.accept()

    def note_step(self) -> None:
        """Likewise after a step. One that jumps towards another rank's loaded weights must not count as usual."""
        distance = min(self._distance(), 2 * self._usual or math.inf)
        self._usual = max(_MEMORY * self._usual, distance)
        self.accept()

    def accept(self) -> None:
        """Takes the present values as the reference."""
        self._left = self._sample.take()
        self._has_loaded = self._load_has_changed_them = False

    def _distance(self) -> float:
        return float(torch.dist(self._sample.take(), self._left))

    def _note_load(self, module: nn.Module) -> None:
        if not self._parameters.isdisjoint(module.parameters()):
            self._has_loaded = True
            self._load_has_changed_them |= self.are_changed()


@functools.cache
def _watch_loads() -> None:
    """A hook on the model would miss loads into its submodules, and would be pickled with it."""
    original = nn.Module.load_state_dict

    @functools.wraps(original)
    def load_state_dict(self: nn.Module, *arguments: Any, **keywords: Any) -> Any:
        result = original(self, *arguments, **keywords)
        for each in list(_in_use):
            each._note_load(self)
        return result

    nn.Module.load_state_dict = load_state_dict  # type: ignore[method-assign]
