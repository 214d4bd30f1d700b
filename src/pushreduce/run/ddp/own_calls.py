"""Counts the collective calls that a DDP script makes by itself between its steps."""

from __future__ import annotations

from pushreduce.algorithms.worker.coordinator import Coordinator


class OwnCalls:
    """Tracks how regularly the script itself reduces and gathers tensors between the steps of one optimizer.

    A long streak leads to a warning. Such reductions suggest that the script averages its gradients itself,
    which no algorithm can hide. Such gathers suggest a loss that compares the ranks' features, which needs
    equal weights.

    The coordinator keeps running totals of this rank's collective calls, and this class compares them from step to
    step. Any floating-point tensor with several dimensions, such as a batch of features, counts as a matrix.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._reduced_at_last_step = coordinator.num_reduced_elements
        self._gathered_at_last_step = coordinator.num_gathered_matrices
        self.reducing_streak = 0
        """The number of consecutive steps, up to now, in which the script has reduced a model's worth of values."""
        self.gathering_streak = 0
        """The number of consecutive steps, up to now, in which the script has gathered a matrix."""

    def count_step(self, num_weights: int) -> None:
        """Extends or resets the streaks, from the calls since the last step. `num_weights` is the model's size."""
        coordinator = self._coordinator
        has_reduced = coordinator.num_reduced_elements - self._reduced_at_last_step >= num_weights
        self.reducing_streak = self.reducing_streak + 1 if has_reduced else 0
        has_gathered = coordinator.num_gathered_matrices > self._gathered_at_last_step
        self.gathering_streak = self.gathering_streak + 1 if has_gathered else 0
        self._reduced_at_last_step = coordinator.num_reduced_elements
        self._gathered_at_last_step = coordinator.num_gathered_matrices
