"""The interface between the passes of a divided step and what combines the ranks' gradients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager

import torch
from torch import nn

from pushreduce.algorithms.base.shares import Shares
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.optimizer.batches.notices import Notices
from pushreduce.optimizer.speed.step_clock import StepClock


class Combiner(ABC):
    """Turns the gradients of all ranks' passes into those of a step. `MeanGradient` is the default.

    In each step, all ranks call `begin_step`, run their passes inside `accumulating`, and call `combine`.
    """

    model: nn.Module
    coordinator: Coordinator
    clock: StepClock
    notices: Notices
    shares: Shares
    """The record of the ranks' speeds, by which each batch is divided."""
    before_closing: Callable[[], None]
    """Runs on all ranks when the training ends."""
    compares_batches: bool
    """Whether `combine` compares its `checksum` between the ranks."""
    works_alone = False
    """Whether each rank keeps its own gradient, because all compute the whole step."""
    sees_new_loss = False
    """Whether this rank has computed a loss in the present step that no check has covered."""
    has_new_loss = False
    """Whether the ranks have told each other that any of them `sees_new_loss`, so that the step must be repeated."""

    @property
    @abstractmethod
    def device(self) -> torch.device:
        """The device on which this rank computes."""

    @property
    @abstractmethod
    def is_closed(self) -> bool:
        """Whether the training has ended."""

    @property
    @abstractmethod
    def has_mean_gradient(self) -> bool:
        """Whether `.grad` holds the gradient of the whole step after `combine`, and not only this rank's part."""

    @property
    @abstractmethod
    def holds_shared_weights(self) -> bool:
        """Whether all ranks have the same weights between two steps."""

    @property
    @abstractmethod
    def shared_writes(self) -> Collection[torch.Tensor]:
        """The weights whose changes in a forward pass reach all ranks."""

    @abstractmethod
    def begin_step(self) -> None:
        """Prepares a step, before any pass of it. It is collective, and a further call in the step does nothing."""

    @abstractmethod
    def divide(self, num_rows: int) -> tuple[int, ...]:
        """Returns each rank's number of rows in the step."""

    @abstractmethod
    def accumulating(self) -> AbstractContextManager[None]:
        """Returns a context in which backward passes only add to this rank's gradients."""

    @abstractmethod
    def last_pass(self, weight: float) -> AbstractContextManager[None]:
        """Returns the context of this rank's last pass, during which `weight` times the gradients may leave."""

    @abstractmethod
    def combine(self, counts: Sequence[int], factor: float, checksum: int, *, steps_next: bool) -> bool:
        """Makes `factor` times the mean of the ranks' gradients the gradient of the step. It is collective.

        Args:
            counts: Each rank's number of rows.
            checksum: That of the batches which the ranks have not compared yet.
            steps_next: Whether no code of the script runs between this call and the update.

        Returns:
            False if the checksums differ. The gradients have then been cleared, and the step must be computed again.
        """

    @abstractmethod
    def mean_async(self, loss: torch.Tensor) -> Callable[[], torch.Tensor]:
        """Starts to average a loss of shape [1] over the ranks. Once `combine` has run, the result returns the mean.

        After that, `has_new_loss` is known under every algorithm. By default, it is known after `combine` already.
        """

    @abstractmethod
    def stop_sending(self) -> None:
        """Notes that every rank computes all of each step from now on."""
