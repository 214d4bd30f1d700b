"""The interface between a `DistributedOptimizer` and what divides its data among the ranks."""

from __future__ import annotations

from abc import ABC, abstractmethod


class BatchDivider(ABC):
    """Gives a rank its batches. It also takes the steps, because only it knows the weight of this rank's gradients.

    The script's `optimizer.step()` calls `take_step` and then `after_step`. All methods but `take_step` are optional
    hooks.
    """

    @abstractmethod
    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes the worker's step.

        Args:
            num_samples: The number that the script has passed to `step`, if any.
            is_usable: Whether the gradients can be used, which they cannot after an overflow.
        """

    def note_loss_scaling(self) -> None:
        """Runs before a step whose loss is known to have been scaled by a `GradScaler`."""

    def after_step(self) -> None:
        """Runs after `take_step`, once the clock has timed the step."""

    def at_drain(self) -> None:
        """Runs on all ranks at the end of every drain."""

    def close(self) -> None:
        """Runs on all ranks before the worker is closed."""
