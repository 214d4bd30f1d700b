"""The interface between a `DistributedOptimizer` and the source of its batches."""

from __future__ import annotations

from abc import ABC, abstractmethod


class BatchSource(ABC):
    """One rank's source of batches. It takes the steps, because only it knows the weight of this rank's gradients."""

    @abstractmethod
    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes the worker's step.

        Args:
            num_samples: The number that the script has passed to `step`, if any.
            is_usable: It is False if the gradients have overflowed.
        """

    def note_loss_scaling(self) -> None:
        """Runs before a step whose loss a `GradScaler` has scaled, if that is known."""

    def after_step(self) -> None:
        """Runs when the clock has timed that step."""

    def before_call(self) -> None:
        """Runs before a collective call, such as `finish()` or `consensus()`."""

    def at_drain(self) -> None:
        """Runs on all ranks at the end of every drain."""

    def close(self) -> None:
        """Runs on all ranks before the worker is closed."""
