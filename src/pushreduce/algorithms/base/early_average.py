"""The interface of an algorithm that can average gradients as soon as `backward()` ends, as DDP does."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol

import torch


class Gathered(Protocol):
    """An all-gather of bytes in flight."""

    def done(self) -> bool:
        """Returns whether `wait` would return at once."""

    def wait(self) -> list[bytes]:
        """Returns every rank's bytes in rank order. Call it once."""


class EarlyAverage(ABC):
    """Lets code between `backward()` and `step()`, such as clipping, see the mean gradient of all ranks."""

    averages_early: bool
    """False with a single rank, and once ranks have differed in backward passes or samples."""
    is_averaged: bool
    """Whether `.grad` holds the mean over ranks."""
    gather_async: Callable[[str, bytes], Gathered] | None = None
    """Starts a named all-gather that is faster than a small all-reduce. Set it on all ranks or on none."""

    copies_buffers: Callable[[], bool]
    """Returns whether a step gives all ranks the buffers of rank 0, like DDP's `broadcast_buffers`."""

    def leave_buffers(self, local: set[torch.Tensor]) -> None:
        """Stops copying buffers that the model has declared rank-local since the algorithm was created."""

    def before_evaluation(self) -> None:
        """Gives this rank the BatchNorm statistics of rank 0, as DDP's forward pass does. It sends nothing."""

    def after_accumulating(self, index: int, weight: float) -> None:
        """Notes that a backward pass has added to the `.grad` of parameter `index`.

        Call it in a pass that `average_gradients` will follow.

        Args:
            weight: the factor by which the caller will multiply the gradients in between. See `after_weighted_pass`.
        """

    def after_weighted_pass(self) -> None:
        """Notes that the gradients are final, except that the caller will now apply the weight that it has named."""

    @abstractmethod
    def average_gradients(self, samples_of_step: int = 0) -> None:
        """Replaces the gradients in `.grad` by their mean over ranks. It is collective.

        Args:
            samples_of_step: if it is positive, it promises that all ranks will treat the mean alike, and that either
                all or none of them will then take a step with so many samples.
        """

    @abstractmethod
    def after_finish(self) -> None:
        """Notes that the caller has put back the gradients that it took out of `.grad` for a `finish()`."""

    @abstractmethod
    def before_accumulating(self) -> bool:
        """Prepares for a backward pass that adds to `.grad`. Returns whether it has taken the mean out of `.grad`."""
