"""Tells the agent of `pushreduce run` how busy this rank is, for the terminal that shows all hosts."""

from __future__ import annotations

import time
from collections.abc import Callable

from pushreduce.communication.interface.agent_messages import Utilisation
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.launch import has_agent

_SECONDS_BETWEEN_REPORTS = 3.0


class UtilisationMeter:
    """Measures the share of the time that one rank waits. Without an agent, it does nothing."""

    def __init__(self, num_ranks: int) -> None:
        self.batch_share: Callable[[], float] = lambda: 1 / num_ranks
        self.speed_up: float | None = None
        self._has_agent = has_agent()
        self._began_at: float | None = None
        self._blocked_before = 0.0

    def count_step(self, blocked_seconds: float) -> None:
        """Takes the rank's total waiting so far, and reports every few seconds."""
        if not self._has_agent:
            return
        now = time.monotonic()
        if self._began_at is not None:
            seconds = now - self._began_at
            if seconds < _SECONDS_BETWEEN_REPORTS:
                return
            waiting_share = (blocked_seconds - self._blocked_before) / seconds
            # A GPU's times arrive a few steps late, and a loaded state replaces the total.
            client().tell(Utilisation(self.batch_share(), min(max(waiting_share, 0.0), 1.0), self.speed_up))
        self._began_at = now
        self._blocked_before = blocked_seconds
