"""Carries the sums behind a `Trainer`'s final `train_loss` and TRL's `num_tokens` over a restart.

Between two logs, a rank knows only its own part of those sums, and a lost host takes its part with it. So the ranks
send each other their parts after a step, and no step waits for them. A sum whose parts have not all arrived is
continued from the last complete one.
"""

from __future__ import annotations

import math
import struct
import time
from collections import deque
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.side_channel import Gathering
from pushreduce.integrations.transformers_trainer.pass_logs import TOTAL_TOKENS

if TYPE_CHECKING:
    from transformers.trainer import Trainer

_PART = struct.Struct("<dd")
"""A rank's loss and tokens since the ranks last merged them."""
_RANKS_PER_STEP = 16
"""Larger jobs send their parts less often, so that a rank sends no more messages per step than this."""
_POLL_SECONDS = 0.005


class Totals(NamedTuple):
    """The sums over the steps of one call of `train()`."""

    num_steps: int
    loss: float
    num_tokens: float


class _Exchange(NamedTuple):
    """The totals after one step, of which the ranks' parts are on their way."""

    merged: Totals
    parts: Gathering

    def result(self) -> Totals:
        losses, tokens = zip(*map(_PART.unpack, self.parts.result()), strict=True)
        num_steps, loss, num_tokens = self.merged
        return Totals(num_steps, loss + fmean(losses), num_tokens + sum(tokens))


class RunningTotals:
    """Follows the totals during one run of the trainer's loop. Create it on all ranks, at `on_train_begin`.

    Args:
        restored: The totals of the state from which the loop resumes, if it has any.
    """

    def __init__(self, trainer: Trainer, ranks: Communicator, restored: Totals | None) -> None:
        self._trainer = trainer
        self._channel = ranks.open_side_channel()
        self._interval = math.ceil(ranks.size / _RANKS_PER_STEP)
        self._first_step = self._last_step = trainer.state.global_step
        if restored and hasattr(trainer, TOTAL_TOKENS):
            setattr(trainer, TOTAL_TOKENS, round(restored.num_tokens))
        self._before = restored or Totals(0, 0.0, getattr(trainer, TOTAL_TOKENS, 0))
        """The totals before this run of the loop."""
        self._complete = deque([self._before], maxlen=2)
        """The latest totals that have arrived. The saved step may be one behind the trainer's."""
        self._exchanges: deque[_Exchange] = deque()
        self._are_included = False

    def _num_steps_at(self, step: int) -> int:
        return int(self._before.num_steps + step - self._first_step)

    def note_step(self, unlogged_loss: torch.Tensor, unmerged_tokens: float) -> None:
        """Sends this rank's parts, once for each step. All ranks call it, but none waits."""
        trainer = self._trainer
        step = trainer.state.global_step
        if step == self._last_step or step % self._interval:
            return
        self._last_step = step
        loss = self._before.loss + trainer._total_loss_scalar
        merged = Totals(self._num_steps_at(step), loss, getattr(trainer, TOTAL_TOKENS, 0))
        parts = self._channel.gather_async(_PART.pack(float(unlogged_loss), unmerged_tokens))
        self._exchanges.append(_Exchange(merged, parts))
        self._collect()

    def _collect(self) -> None:
        while self._exchanges and self._exchanges[0].parts.done():
            self._complete.append(self._exchanges.popleft().result())

    def at(self, step: int, patience_seconds: float) -> Totals:
        """Returns the totals after one of the last two steps. It waits that long for parts that are on their way."""
        num_steps = self._num_steps_at(step)
        deadline = time.monotonic() + patience_seconds
        self._collect()
        while self._exchanges and self._complete[-1].num_steps < num_steps and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
            self._collect()
        known = min(self._complete, key=lambda totals: abs(totals.num_steps - num_steps))
        factor = num_steps / known.num_steps if known.num_steps else 1.0
        return Totals(num_steps if known.num_steps else 0, known.loss * factor, known.num_tokens * factor)

    def include_earlier_steps(self, unlogged_loss: float) -> None:
        """Makes the trainer's `train_loss` the mean over the steps of all starts. Call it after the last step."""
        if not self._before.num_steps or self._are_included:
            return
        self._are_included = True
        trainer = self._trainer
        step = trainer.state.global_step
        mean = (self._before.loss + trainer._total_loss_scalar + unlogged_loss) / self._num_steps_at(step)
        # The trainer divides its sum in this way. Older releases count the steps from 0 even after resuming.
        divisor = max(step - getattr(trainer, "_initial_global_step", 0), 0.001)
        trainer._total_loss_scalar = mean * divisor - unlogged_loss
