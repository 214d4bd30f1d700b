"""Keeps a script's learning-rate schedulers at the position that they would have on one machine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from pushreduce import torch_private
from pushreduce.algorithms.worker.coordinator import Coordinator


def position_of(scheduler: object) -> int:
    """Returns how often a scheduler has been advanced."""
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    # A `ChainedScheduler` has no count of its own, so the schedulers in it tell.
    return max(map(position_of, torch_private.schedulers_in(scheduler)), default=0)


class SchedulerWrapper:
    """A scheduler with another `step`. Its class and its other attributes are those of the script's scheduler."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler

    @property  # type: ignore[misc]  # Scripts choose the arguments of step() with isinstance.
    def __class__(self) -> Any:
        return type(self._scheduler)

    def __getattr__(self, name: str) -> Any:
        # `self._scheduler` would recurse while it is not set.
        return getattr(vars(self).get("_scheduler"), name)

    def __setattr__(self, name: str, value: object) -> None:
        if name.startswith("_"):
            vars(self)[name] = value
        else:
            setattr(self._scheduler, name, value)

    def __reduce_ex__(self, protocol: Any) -> Any:
        """Makes a pickle or a copy contain only the script's scheduler."""
        return self._scheduler.__reduce_ex__(protocol)


class SharedPlateau(SchedulerWrapper):
    """A `ReduceLROnPlateau` that gets the mean of the ranks' metrics, since a training loss covers one rank's rows.

    Args:
        own_rows: Returns the rows that this rank has trained on.
    """

    def __init__(
        self, scheduler: ReduceLROnPlateau, coordinator: Coordinator, own_rows: Callable[[], int]
    ) -> None:
        super().__init__(scheduler)
        self._coordinator = coordinator
        self._own_rows = own_rows
        self._rows_at_call = own_rows()

    def step(self, metrics: Any, *arguments: Any, **keywords: Any) -> None:
        """Steps with the mean of the ranks' metrics, weighted by their rows since the last call. It is collective."""
        # Each rank counts at least one row, so that the mean exists even without any training in between.
        own_report = float(metrics), max(self._own_rows() - self._rows_at_call, 1)
        self._rows_at_call = self._own_rows()
        reports = self._coordinator.all_gather_object("ReduceLROnPlateau.step()", own_report)
        mean = sum(value * rows for value, rows in reports) / sum(rows for _, rows in reports)
        # The mean of equal values would only add a rounding error.
        are_equal = len({value for value, _ in reports}) == 1
        self._scheduler.step(metrics if are_equal else mean, *arguments, **keywords)
