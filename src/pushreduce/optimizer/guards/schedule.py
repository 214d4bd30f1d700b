"""Warns of a learning rate that follows one rank's steps, where the ranks take different numbers of them."""

from __future__ import annotations

import warnings

import torch

from pushreduce import torch_private
from pushreduce.optimizer.guards.worker import GuardedWorker


class ScheduleCheck:
    """Warns if the learning rate seems to follow the count of steps, although each rank has its own pace.

    A script may change its rates after it has read `global_samples`, and where all ranks are at the same point.
    """

    def __init__(self, worker: GuardedWorker) -> None:
        self._worker = worker
        self._rates: list[object] | None = None
        """The learning rates after the last step, or None if they may change."""
        self._num_changes = 0

    def note_reading(self) -> None:
        """Notes that the script has read `global_samples`, and so may change the rates before the next step.

        A reading after the rates have changed does not count, because the script then only logs the value.
        """
        if self._rates is not None and self._rates == self._read():
            self._rates = None

    def allow_change(self) -> None:
        self._rates = None

    def before_step(self) -> None:
        worker = self._worker
        if self._rates is None or self._rates == self._read() or not worker.algorithm.has_own_pace:
            return
        self._num_changes += 1  # A single one may be the end of a phase, which no count of steps has decided.
        if self._num_changes == 2 and (worker.live or worker.coordinator.communicator.size > 1):
            warnings.warn(
                "the learning rate changes between steps, of which the ranks take different numbers. If it follows "
                "their count, a fast rank runs past its end and a slow one never reaches that: use the scheduler that "
                "optimizer.prepare() returns, or compute the rate from optimizer.global_samples",
                stacklevel=1,
            )

    def after_step(self) -> None:
        self._rates = self._read()

    def _read(self) -> list[object]:
        rates = (group.get("lr") for group in self._worker.optimizer.param_groups)
        # Reading a rate from a GPU would wait for it.
        return [torch_private.version_of(rate) if isinstance(rate, torch.Tensor) else rate for rate in rates]
