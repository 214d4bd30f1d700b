"""The interface of an algorithm that can average gradients as soon as `backward()` ends, as DDP does."""

from __future__ import annotations

from abc import ABC, abstractmethod


class EarlyAverage(ABC):
    """With it, code between `backward()` and `step()`, such as clipping, sees the mean gradient of all ranks."""

    averages_early: bool
    """False on one rank, with rounded gradients, and after ranks have differed in their passes or samples."""
    is_averaged: bool
    """Whether `.grad` holds the mean over ranks."""

    @abstractmethod
    def average_gradients(self) -> None:
        """Replaces the gradients in `.grad` by their mean over ranks. Collective."""

    @abstractmethod
    def after_finish(self) -> None:
        """Call it after putting back the gradients that were taken out of `.grad` for a `finish()`."""

    @abstractmethod
    def before_accumulating(self) -> bool:
        """Call it before a backward pass adds to `.grad`. Returns whether it has taken the mean out of `.grad`."""
