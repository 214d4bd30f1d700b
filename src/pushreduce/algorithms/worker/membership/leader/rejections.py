"""The response of a host whose change was rejected as far too large (`screening.py`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pushreduce.algorithms.worker.membership.leader.step_log import Step
from pushreduce.communication.interface.errors import JoinError

_MAX_CONSECUTIVE = 5


class Rejections:
    """The record of a host's rejected changes. Their batches get a second try, because the fault may not be theirs."""

    def __init__(self, announce: Callable[[str], object]) -> None:
        self._announce = announce
        self.count = 0
        self.num_consecutive = 0
        """The rejections since the host's last committed step. The caller resets it."""
        self.skipped: frozenset[int] = frozenset()
        """The batches that were rejected for the second time at the last restart. They count as used."""
        self.num_skipped_samples = 0
        self._suspects: frozenset[int] = frozenset()

    def restart(self, count: int, dropped: Sequence[Step]) -> None:
        """Updates `skipped` from the channel's `count` of rejections and the steps that a restart has dropped.

        Raises:
            JoinError: if too many changes in a row were rejected.
        """
        self.skipped = frozenset()
        if count == self.count:
            return
        self.count = count
        self.num_consecutive += 1
        if self.num_consecutive == _MAX_CONSECUTIVE:
            raise JoinError(
                f"{_MAX_CONSECUTIVE} changes of this host in a row were far larger than those of the others: check its "
                "data and its hardware, or clip the gradients"
            )
        repeated = [step for step in dropped if self._suspects.intersection(step.batches)]
        self._suspects = frozenset(batch for step in dropped for batch in step.batches)
        if repeated:
            self.skipped = frozenset(batch for step in repeated for batch in step.batches)
            num_samples = sum(step.num_samples for step in repeated)
            self.num_skipped_samples += num_samples
            self._announce(
                f"warning: {num_samples:,} samples are skipped, because they were twice in such a change"
            )
