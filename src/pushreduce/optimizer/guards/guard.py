"""The hooks through which `GuardedWorker` runs its guards."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

from pushreduce.algorithms.worker.restoring import LoadedState
from pushreduce.optimizer.guards.carry_over import Places
from pushreduce.optimizer.guards.restart import Report


class Guard:
    """Watches for one thing that a script may do, for as long as one algorithm lives."""

    acts_in_steps = True
    """Whether the next step must call `before_step` and `after_step`."""

    def before_step(self) -> None:
        """Runs before the algorithm's step, in the order of the worker's list."""

    def after_step(self) -> None:
        """Runs after that step, in the opposite order."""

    def draining(self, *, may_defer: bool) -> AbstractContextManager[None]:
        """Returns a context for a drain. See `Member.draining`."""
        return nullcontext()

    def close(self) -> None:
        """Removes the guard's hooks, before the algorithm is closed."""


class Drain(NamedTuple):
    """The outcome of a drain. See `Member.after_drain` for the first three fields."""

    reports: Sequence[Report | None]
    steps_behind: int
    defers: bool
    loaded: LoadedState | None
    places: Places | None
    """The parameters for which `loaded` was saved, if they are not the present ones."""


class WeightsGuard(Guard, ABC):
    """Decides whether a script's writes to the weights restart the algorithm. It outlives the algorithms.

    There is one for replicas and one for shards, and each chooses the further guards that apply.
    """

    report: Report | None = None
    """What the other ranks need to know after a drain. `draining` sets it."""
    steps_to_skip = 0
    """The steps that the other ranks have dropped in a restart, and that this one has yet to drop."""

    @abstractmethod
    def begin(self) -> list[Guard]:
        """Begins to watch the worker's new algorithm. Returns its guards, which include this one."""

    @abstractmethod
    def needs_restart(self) -> bool:
        """Returns whether the coming step must begin with a restart, for this rank or for another one."""

    @abstractmethod
    def after_drain(self, drain: Drain) -> None:
        """Restarts the algorithm if the reports call for that. It is collective."""

    def finishing(self) -> AbstractContextManager[None]:
        """Returns a context for the script's own `finish()`."""
        return nullcontext()

    @abstractmethod
    def consensus(self, averages: Sequence[object]) -> AbstractContextManager[None]:
        """Returns a context in which the model is the consensus model. See `GuardedWorker.consensus`."""
