"""Notices when a script has replaced the weights, by `load_state_dict` or by any other large write.

A small write between steps, such as a clamp, simply becomes part of the worker's next local update. That is not enough
for a replacement: the messages in flight, and an algorithm's own copies of the weights (EASGD's centre, DiLoCo's outer
weights), would pull the model back. So after a replacement all ranks restart the algorithm at the new weights.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable
from typing import Any, Protocol
from weakref import WeakSet

import torch
from torch import nn

from pushreduce import patches, torch_private
from pushreduce.communication.interface.flat import FlatParameters
from pushreduce.communication.interface.host_copy import HostCopy, LateReads
from pushreduce.communication.interface.remedies import remedy
from pushreduce.optimizer.guards.parameters import ParameterSample, RowSample

_TIMES_THE_USUAL = 4.0
"""A change counts as a replacement above this multiple of the usual one. A clamp undoes at most one step."""
_MEMORY = 0.9
_WEIGHT_OF_ROW = 8.0
"""The factor that makes the largest change in the `RowSample` comparable to a distance in the `ParameterSample`.

For an ordinary step, the two are then about equal.
"""
_in_use: WeakSet[LoadWatcher] = WeakSet()


class LoadWatcher(Protocol):
    def note_load(self, module: nn.Module, /) -> None:
        """Notes that `load_state_dict` of any module has returned."""


class ReplacedWeights:
    """Compares a sample of the parameters with the values that the algorithm last wrote.

    Args:
        watches_rows: Whether replacing a single row counts too. An outer optimizer would multiply such a write.
    """

    def __init__(self, flat: FlatParameters, *, watches_rows: bool = False) -> None:
        self._parameters = set(flat.parameters)
        self._sample = ParameterSample(flat)
        self._rows = RowSample(flat) if watches_rows else None
        self._largest_step = 0.0
        self._late_reads = LateReads()
        self._usual = 0.0
        """The largest recent movement by a step or by a write."""
        self.has_seen_write = False
        """Whether the script changed the sample before the latest step of which that is known."""
        self.accept()
        watch_loads(self)

    def are_loaded(self) -> bool:
        """Returns whether `load_state_dict` set the current weights. Weights swapped in and out do not count."""
        return self._has_loaded and (self.are_changed() or not self._load_has_changed_them)

    def are_replaced(self) -> bool:
        """Returns whether the weights were loaded, or have moved much farther since `accept` than they usually do."""
        return self.are_loaded() or self._distance() > _TIMES_THE_USUAL * self._usual

    def are_changed(self) -> bool:
        """Returns whether any sampled value has changed since `accept`."""
        return self._distance() > 0

    def warn_of_untrained(self, name_of: Callable[[torch.Tensor], str]) -> None:
        """Warns if a parameter without a gradient has been written since `accept`. Call it before a step."""
        self._late_reads.read_all()
        untrained = {
            row: parameter for row, parameter in enumerate(self._sample.parameters) if parameter.grad is None
        }

        def warn(are_written: list[bool]) -> None:
            if written := [parameter for row, parameter in untrained.items() if are_written[row]]:
                warnings.warn(
                    f"the script writes to {name_of(written[0])}, which has no gradient, and the outer optimizer "
                    "multiplies that change: freeze a target network or a teacher before you wrap the optimizer",
                    stacklevel=1,
                )

        if 0 < len(untrained) < len(self._sample.parameters):
            self._late_reads.add((self._sample.take() != self._left).any(1), warn)

    def have_new_zeros(self) -> bool:
        """Returns whether any sampled value has become zero since `accept`."""
        return bool(((self._sample.take() == 0) & (self._left != 0)).any())

    def note_write(self) -> None:
        """Takes the present values as the reference, and the script's change to them as a usual one."""
        self._count_write(self._distance())
        self.accept()

    def note_step(self) -> None:
        """Takes the values after a step as the reference. A jump to another rank's loaded weights is not counted."""
        self._count_step(self._distance())
        self.accept()

    def can_skip_check(self) -> bool:
        """Returns whether a step may begin without asking `are_replaced`."""
        return False

    def _count_write(self, distance: float) -> None:
        if self._rows is not None and 0 < self._largest_step < distance / _TIMES_THE_USUAL <= self._usual:
            warnings.warn(
                "the script often changes weights by far more than a step does, and the outer optimizer multiplies "
                "such changes: "
                + remedy("make them inside consensus(), or choose an algorithm without one, such as LASGD"),
                stacklevel=1,
            )
        self._usual = max(self._usual, distance)
        self.has_seen_write = distance > 0

    def _count_step(self, distance: float) -> None:
        self._largest_step = max(_MEMORY * self._largest_step, distance)
        self._usual = max(_MEMORY * self._usual, min(distance, 2 * self._usual or math.inf))

    def accept(self) -> None:
        """Takes the present values as the reference."""
        self._left = self._sample.take()
        if self._rows is not None:
            self._left_rows = self._rows.take()
        self._has_loaded = self._load_has_changed_them = False

    def _distance(self) -> float:
        return float(self._distance_on_device())

    def _distance_on_device(self) -> torch.Tensor:
        distance = torch.dist(self._sample.take(), self._left)
        if self._rows is None:
            return distance
        return distance.maximum(_WEIGHT_OF_ROW * self._rows.take().sub_(self._left_rows).abs_().max())

    def note_load(self, module: nn.Module) -> None:
        if not self._parameters.isdisjoint(module.parameters()):
            self._has_loaded = True
            self._load_has_changed_them |= self.are_changed()


class ReplacedDeviceWeights(ReplacedWeights):
    """A `ReplacedWeights` for a GPU, where reading the distance before a step would wait for the backward pass.

    A step reads it only if the CPU has seen a write, by `load_state_dict` or in a parameter's version counter. Other
    steps measure it on the GPU, and the next step reads the result. That is how a write through `.data` is found. If
    it was a replacement, all later steps read the distance at once, because the script may repeat it.
    """

    def __init__(self, flat: FlatParameters, *, watches_rows: bool = False) -> None:
        self._write: torch.Tensor | None = None
        self._last_step: HostCopy | None = None
        self._always_checks = self._follows_step = self._is_replaced = False
        self._versions: list[int] = []
        super().__init__(flat, watches_rows=watches_rows)

    def can_skip_check(self) -> bool:
        self._read_last_step()
        is_written = self._has_loaded or self._versions != self._current_versions()
        self._has_skipped = self._follows_step and not (is_written or self._always_checks)
        return self._has_skipped

    def are_replaced(self) -> bool:
        self._read_last_step()
        self._has_skipped = False
        return self._is_replaced or super().are_replaced()

    def note_write(self) -> None:
        if self._has_skipped:
            write = self._distance_on_device()
            self.accept()
            self._write = write
        else:
            super().note_write()

    def note_step(self) -> None:
        step = self._distance_on_device()
        write = torch.zeros_like(step) if self._write is None else self._write
        self.accept()
        self._last_step = HostCopy(torch.stack([write, step]))
        self._follows_step = True

    def accept(self) -> None:
        super().accept()
        self._versions = self._current_versions()
        self._last_step = self._write = None
        self._follows_step = self._has_skipped = self._is_replaced = False

    def _current_versions(self) -> list[int]:
        return [torch_private.version_of(parameter) for parameter in self._parameters]

    def _read_last_step(self) -> None:
        if self._last_step is None:
            return
        (write, step) = self._last_step.wait().tolist()
        self._last_step = None
        if write > _TIMES_THE_USUAL * self._usual:
            self._is_replaced = self._always_checks = True
            warnings.warn(
                "the weights were replaced through .data, which a GPU reveals one step late, so that step may have "
                "mixed them with the old weights: use load_state_dict(), or copy_() on the parameters under no_grad()",
                stacklevel=1,
            )
        else:
            self._count_write(write)
        self._count_step(step)


def replaced_weights_of(flat: FlatParameters, *, watches_rows: bool = False) -> ReplacedWeights:
    """Returns the check that suits the parameters' device."""
    return (ReplacedDeviceWeights if flat.device.type == "cuda" else ReplacedWeights)(
        flat, watches_rows=watches_rows
    )


def watch_loads(watcher: LoadWatcher) -> None:
    """Tells `watcher` of every `load_state_dict`, for as long as it exists."""
    patches.install("torch.nn:Module.load_state_dict", _load_and_report)
    _in_use.add(watcher)


def _load_and_report(original: Callable[..., Any], self: nn.Module, *arguments: Any, **keywords: Any) -> Any:
    """Replaces `load_state_dict`. Torch's hooks would be needed on every submodule, and be pickled with the model."""
    result = original(self, *arguments, **keywords)
    for guard in list(_in_use):
        guard.note_load(self)
    return result
