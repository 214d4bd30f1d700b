"""The base class of algorithms whose workers take part in one sequence of all-reduces, which are called rounds.

Each round carries `ControlCounters`. They let all ranks track the run's progress, finish and stop together, and detect
unequal learning rates. A subclass decides what else a round carries, when it starts, and when its result is applied.
"""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from dataclasses import dataclass
from typing import Unpack

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.control_counters import ControlCounters, check_num_ranks
from pushreduce.algorithms.components.drain_check import DrainCheck
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.handles import Handle


@dataclass(frozen=True)
class InFlight:
    handle: Handle
    own_samples: int
    """The number of samples that the message reports."""
    learning_rate: float
    """The learning rate that the message reports, which is 0 in `finish()`."""


class CountedRounds(Algorithm):
    """One worker. Round t averages fragment t mod `_num_fragments` of the weights, and several may be in flight.

    Args:
        rounds_per_step: the most rounds per step. It converts the learning-rate check's patience to rounds.

    Raises:
        ValueError: if there are more ranks than `ControlCounters` supports.
    """

    _num_fragments: int
    _keeps_residual: bool
    """Whether a drain compresses its messages too."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        *,
        rounds_per_step: float = 1.0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        check_num_ranks(type(self).__name__, communicator.size)
        self._in_flight: deque[InFlight] = deque()
        self._round = 0  # The first round that has not been applied.
        self._is_drained = False
        """Whether this rank has to start a `DrainCheck` before its next message."""
        self._drain_check: DrainCheck | None = None
        self._was_still_drained = False
        """Whether the last `_finish` had nothing to send."""
        self._mean_learning_rate = 0.0  # The latest mean over the ranks that are still training.
        self._learning_rate_check = LearningRateCheck(communicator.rank, rounds_per_step=rounds_per_step)

    def _step(self, num_samples: int) -> None:
        self._local_update()
        self._count_step(num_samples)
        self._after_local_step()

    @abstractmethod
    def _after_local_step(self) -> None:
        """Calls `_synchronise` for each mean that is due and `_send` for the next. It runs after skipped steps too."""

    def _count_step(self, num_samples: int) -> None:
        """Records a local step in the trace and in `progress`."""
        self._record("step", step=self._num_steps, num_samples=num_samples, learning_rate=self._learning_rate)
        self._num_steps += 1
        self.progress.own_samples += num_samples

    def _skip_step(self) -> None:
        """Counts as a step, because the other ranks' all-reduces need this rank's message."""
        self._after_local_step()

    @abstractmethod
    def _send(self, *, finishing: bool = False) -> None:
        """Starts the next round with `_own_counters`, and adds it to `_in_flight`. It calls `_leave_drain` first."""

    def _own_counters(self, *, finishing: bool) -> ControlCounters:
        """Returns the counters of this rank's progress since its last message."""
        samples = self.progress.own_samples - sum(in_flight.own_samples for in_flight in self._in_flight)
        learning_rate = 0.0 if finishing else self._compared_learning_rate
        return ControlCounters(samples, int(finishing), int(self._stop_wanted), learning_rate)

    def _leave_drain(self, *, is_stepping: bool) -> None:
        """Tells the other ranks, once after each drain, whether this rank has taken a step since."""
        if self._is_drained:
            self._is_drained = False
            self._drain_check = DrainCheck(
                self.communicator,
                self._name("drained"),
                is_stepping=is_stepping,
                stop_wanted=self._stop_wanted,
                checksum=self._checksum_after_drain(is_stepping=is_stepping),
            )

    def _checksum_after_drain(self, *, is_stepping: bool) -> int:
        """Returns a number that differs between ranks without steps if another drain would change their weights."""
        return 0 if is_stepping or self._keeps_residual else self.parameters.checksum()

    def _synchronise(self) -> bool:
        """Waits for the oldest mean and applies it. Returns whether all ranks were finishing and need no more."""
        self._wait_for_mean()
        return self._receive_mean()

    def _wait_for_mean(self) -> None:
        """Blocks until the oldest all-reduce is done."""
        with self._timed("blocked_seconds"):
            self._wait(self._in_flight[0].handle)

    @abstractmethod
    def _receive_mean(self) -> bool:
        """Applies the oldest round, with `_apply_counters` and `_end_round`. Returns as `_synchronise` does."""

    def _end_round(self) -> bool:
        """Moves on to the next round. Returns whether the ranks have left their last drain with different weights."""
        self._record("apply", round=self._round)
        self._round += 1
        check, self._drain_check = self._drain_check, None  # Every rank has sent it before this round.
        return check is not None and check.result().checksums_differ

    def _apply_counters(
        self, totals: ControlCounters, own_samples: int, learning_rate: float, round_number: int
    ) -> None:
        """Updates `progress` and the mean learning rate from a round's summed counters.

        Args:
            own_samples, learning_rate: the values that this rank sent in that round.
        """
        self.progress.agreed_samples += totals.samples
        self.progress.own_samples -= own_samples
        self.progress.stop_requested = self.progress.stop_requested or totals.stop_wanted > 0
        if totals.finishing < self.communicator.size:
            self._mean_learning_rate = totals.learning_rate / (self.communicator.size - totals.finishing)
        if learning_rate > 0.0:
            self._learning_rate_check.look(learning_rate, self._mean_learning_rate, round_number)

    def _finish(self) -> Waits[None]:
        """Takes rounds until every fragment has been averaged with all ranks finishing, or `_has_sent_all_steps`.

        Ranks that are still training need this rank's messages in their rounds.
        """
        self._was_still_drained = yield from self._is_still_drained()
        num_all_finishing = self._num_fragments if self._was_still_drained else 0
        while num_all_finishing < self._num_fragments:
            if not self._in_flight:
                self._send(finishing=True)
            with self._timed("blocked_seconds"):
                yield Wait(self._in_flight[0].handle.done)
            num_all_finishing = num_all_finishing + 1 if self._synchronise() else 0
            if num_all_finishing and self._has_sent_all_steps():
                break
        self._is_drained = self.communicator.size > 1

    def _has_sent_all_steps(self) -> bool:
        """Returns whether further rounds would change nothing, now that all ranks are finishing. All ranks agree."""
        return False

    def _is_still_drained(self) -> Waits[bool]:
        """Returns whether no rank has anything to send since the last drain. The result is the same on all ranks."""
        self._leave_drain(is_stepping=self.progress.own_samples > 0)
        if (check := self._drain_check) is None:
            return False
        with self._timed("blocked_seconds"):
            yield Wait(check.handle.done)
        since = check.result()
        if since.has_steps or since.checksums_differ:
            return False
        self._drain_check = None
        self.progress.stop_requested = self.progress.stop_requested or since.stop_wanted
        return True
