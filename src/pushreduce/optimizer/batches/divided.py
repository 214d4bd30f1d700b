"""The policy of equal steps: the ranks divide every batch by their speeds, and together take one machine's step.

An algorithm `follows_shares` if it lets the ranks compute unequal shares of a batch's rows.
`auto` is the automatic choice of the algorithm, which may replace `worker.algorithm` between two steps.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.shares import Shares
from pushreduce.algorithms.worker.worker import Worker
from pushreduce.communication.interface.handles import Handle


def differences_of_layers(model: nn.Module) -> tuple[str, ...]:
    """Returns a message's clause for each kind of layer that acts differently on a local batch than on a whole one."""
    layers = list(model.modules())
    clauses = []
    if any(
        isinstance(layer, torch_private.BatchNorm) and not isinstance(layer, nn.SyncBatchNorm)
        for layer in layers
    ):
        clauses.append("BatchNorm normalises each rank's part of a batch by itself")
    if any(isinstance(layer, nn.Dropout) and layer.p > 0 for layer in layers):
        clauses.append("dropout draws other masks")
    return tuple(clauses)


class DividedBatches:
    """Divides each batch among the ranks, and takes this rank's steps. `train` and scripts use it.

    For example, if rank 0 is three times as fast as rank 1, `divide(32)` returns (24, 8) on both. `own_rows` turns that
    into `slice(0, 24)` on rank 0 and `slice(24, 32)` on rank 1. Each computes its rows, and calls `step`.

    Args:
        batch_size: The rows of a typical batch, for all ranks together.
        min_rows: The size of the smallest local batch. A rank gets at least this many rows, or none.
        wait: Waits for the ranks' step times, which they gather in the background.
            It may raise if a rank will not take part.
    """

    def __init__(
        self,
        worker: Worker,
        batch_size: int,
        min_rows: int = 1,
        *,
        wait: Callable[[Handle], object] = lambda _: None,
    ) -> None:
        self.worker = worker
        self.ranks = worker.algorithm.communicator
        self.batch_size = batch_size
        self.shares = Shares(worker.algorithm, batch_size, min_rows, wait=wait)
        """The record of the ranks' speeds, which decides the sizes of the local batches."""
        # `recent_shares` are the shares of a typical batch at the current speeds.
        worker.utilisation.batch_share = lambda: self.shares.recent_shares[self.ranks.rank]

    @property
    def is_exact(self) -> bool:
        """Whether all ranks update with the gradient of the whole batch."""
        algorithm = self.worker.algorithm
        return algorithm.follows_shares and algorithm.replicas_are_identical

    def divide(self, num_rows: int, number: int | None = None) -> tuple[int, ...]:
        """Returns each rank's rows of the next batch, or of batch `number`. It may wait for an exchange of speeds."""
        if self.shares.algorithm is not self.worker.algorithm:  # `auto` has replaced it.
            self.shares.continue_with(self.worker.algorithm)
        return self.shares.draw(num_rows, number)

    def own_rows(self, counts: Sequence[int]) -> slice:
        """Returns the place of this rank's part in a batch, given each rank's rows."""
        first = sum(counts[: self.ranks.rank])
        return slice(first, first + counts[self.ranks.rank])

    def step(
        self,
        num_samples: int,
        shares: Sequence[float] | None = None,
        *,
        loss_divisor: int | None = None,
        weight: float = 1.0,
    ) -> None:
        """Takes a step with this rank's local batch. A rank without samples takes part in the step without a gradient.

        Args:
            num_samples: The samples in this rank's local batch.
            shares: Each rank's share of the batch. By default, it is that of a typical batch.
            loss_divisor: The count by which this rank's loss was divided, such as its tokens, if not `num_samples`.
            weight: The factor by which this rank's gradients are multiplied first.
        """
        algorithm = self.worker.algorithm
        if self.shares.algorithm is not algorithm:  # `auto` has replaced it since the last step.
            self.shares.continue_with(algorithm)
        if algorithm.follows_shares:
            algorithm.weigh_by(shares or self.shares.recent_shares)
        self.worker.step(num_samples or None, loss_divisor=loss_divisor, weight=weight)
