"""Tracks whether a rank still has to call `finish()`, and explains the problem if its process exits without it."""

from __future__ import annotations


class Unfinished:
    """Tracks one algorithm's steps and `finish()` calls. It outlives the algorithm, because it is read at exit."""

    def __init__(self) -> None:
        self._num_steps, self._is_finished = 0, False

    def count_step(self) -> None:
        """Records a step. From then on, other ranks may wait for this rank's next step."""
        self._num_steps += 1
        self._is_finished = False

    def finish(self) -> None:
        """Records that no rank waits for this one until it takes another step."""
        self._is_finished = True

    @property
    def has_steps(self) -> bool:
        """Whether steps have been taken since the last `finish()`."""
        return self._num_steps > 0 and not self._is_finished

    def describe(self) -> str:
        """Returns the message for `Communicator.at_end`, which is empty if the algorithm has been finished."""
        if self._is_finished:
            return ""
        steps = "1 step" if self._num_steps == 1 else f"{self._num_steps} steps"
        return f"ended without finish() after {steps}: call finish() or consensus() on every rank"
