"""Notices that this rank trains at another learning rate than the others, as one does that follows its own loss.

Every algorithm tells the others its rate with what it sends anyway. Owns only the judgement: asynchronous ranks are at
different samples, and so, for a while, at different places of one schedule.
"""

from __future__ import annotations

import logging
import math

logger = logging.getLogger(__name__)

_MIN_SEEN = 8


class LearningRateCheck:
    """Warns once, on the rank whose rate is not the others'.

    Args:
        rank: this one.
        tolerance: relative, of the mean of all.
        patience_steps: over which the difference has to be seen, several times and with none between that is without.
        rounds_per_step: in which rates are told.
    """

    def __init__(
        self, rank: int, *, tolerance: float = 0.2, patience_steps: int = 30, rounds_per_step: float = 1.0
    ) -> None:
        self._rank, self._tolerance = rank, tolerance
        self._patience_rounds = math.ceil(patience_steps * rounds_per_step)
        self._num_seen, self._first_seen_round = 0, 0
        self._last_round, self._has_warned = -1, False

    def look(self, own: float, mean: float, round_number: int) -> None:
        """To be told this rank's rate and the mean of all when it was sent; more than once a round does no harm."""
        if round_number == self._last_round:
            return
        self._last_round = round_number
        if abs(own - mean) <= self._tolerance * abs(mean):
            self._num_seen = 0
            return
        if self._num_seen == 0:
            self._first_seen_round = round_number
        self._num_seen += 1
        # Rates may be told in fewer rounds than there are: where nobody waits for that.
        has_lasted = round_number - self._first_seen_round + 1 >= self._patience_rounds
        if has_lasted and self._num_seen >= min(_MIN_SEEN, self._patience_rounds) and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "rank %d trains at a learning rate of %.6g, the mean of all ranks is %.6g: let what decides it, such "
                "as a loss, be the mean over ranks",
                self._rank,
                own,
                mean,
            )
