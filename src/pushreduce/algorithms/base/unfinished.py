"""What a rank owes the others until `finish()`, and what is said where its process ends before."""

from __future__ import annotations


class Unfinished:
    """Of one algorithm, whose end it outlives."""

    def __init__(self) -> None:
        self._num_steps, self._is_finished = 0, False

    def count_step(self) -> None:
        """A step has been taken: from now on others may wait for the next."""
        self._num_steps += 1
        self._is_finished = False

    def finish(self) -> None:
        """Nobody waits for this rank any more, until it takes another step."""
        self._is_finished = True

    @property
    def has_steps(self) -> bool:
        """Whether steps have been taken since the last `finish()`."""
        return self._num_steps > 0 and not self._is_finished

    def describe(self) -> str:
        """See `Communicator.at_end`."""
        if self._is_finished:
            return ""
        steps = "1 step" if self._num_steps == 1 else f"{self._num_steps} steps"
        return f"ended without finish() after {steps}: call algorithm.finish() (or leave by consensus()) on every rank"
