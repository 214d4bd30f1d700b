"""Algorithms whose ranks wait for neighbours at most: what all must agree on goes by small all-reduces beside that.

Owns a step's part in them (`round_tally.py`): samples, rounds begun, the request to stop and the learning rate. What is
sent of the weights, and what is waited for, is the page's.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm, Shared
from pushreduce.algorithms.base.waiting import Waits
from pushreduce.algorithms.components.round_counters import RoundCounters
from pushreduce.communication.interface.communicator import Communicator

if TYPE_CHECKING:
    from typing_extensions import Unpack


class LooselyCoupled(Algorithm):
    """See above. Args: those of `Algorithm`."""

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self._counters = RoundCounters(communicator, self.progress, self._name("rounds.tally"))

    def _run_step(self, step: Waits[None], num_samples: int, *, rounds_begun: int) -> None:
        """A step to its end, of which the others are told.

        Args:
            rounds_begun: this rank's, this one included.
        """
        self._counters.rounds_begun = rounds_begun
        self.progress.own_samples += num_samples
        self._run(step)
        self._num_steps += 1
        self._counters.num_steps = self._num_steps
        self._counters.stop_wanted, self._counters.learning_rate = self._stop_wanted, self._learning_rate
        self._counters.advance()

    def withdraw_stop(self) -> None:
        """See `Algorithm.withdraw_stop`."""
        super().withdraw_stop()
        self._counters.stop_wanted = False

    def _has_news(self) -> bool:
        return self._counters.has_news()

    def _answer(self, *, asks: bool) -> None:
        # Whoever asks here may be who this rank waits for in another algorithm.
        self._counters.advance(asks=asks)
