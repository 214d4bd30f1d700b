"""The part of a `DistributedOptimizer` whose ranks divide each batch (`divide_batches=True`).

A sampler or a trainer says what the batches are, and how a step weighs this rank's part.
"""

from __future__ import annotations

from collections.abc import Callable

from pushreduce.algorithms.auto.global_batch_choice import Job
from pushreduce.algorithms.base.shares import Shares
from pushreduce.communication.interface.communicator import Handle
from pushreduce.communication.interface.errors import CoordinationError, UsageError
from pushreduce.engine.automatic_choice import AutomaticChoice
from pushreduce.engine.guards.worker import GuardedWorker

EQUAL_PARTS = (
    "pushreduce: the ranks compute equal parts of each batch, because the model or its loss makes collective calls: "
    "remove those to let a fast host compute more"
)


class Division:
    """Holds the ranks' shares of each batch, and ends their exchange of speeds when training pauses or stops."""

    def __init__(self, worker: GuardedWorker, automatic: AutomaticChoice | None) -> None:
        self.worker, self._automatic = worker, automatic
        self.shares: Shares | None = None
        self.take_step: Callable[[int | None, bool], None] = self._step_without_shares
        """Takes the `num_samples` of `step`, and whether the gradients can be used."""

    def begin(self, batch_size: int, least: int = 0) -> Shares:
        """Starts dividing batches of this size, of which every rank computes at least `least` rows."""
        self.shares = shares = Shares(self.worker.algorithm, batch_size, wait=self._wait_for_speeds)
        self._batch_size = batch_size
        self.give_each(least)
        if self._automatic is not None:
            self._automatic.seconds_of_batch = lambda: shares.own_speed.seconds_for(batch_size)
        return shares

    def give_each(self, least: int) -> None:
        """Changes the rows that every rank computes at least. All ranks call it before the same batch."""
        assert self.shares is not None
        self.shares.least = least
        if self._automatic is not None:
            self._automatic.describe(Job(self._batch_size, least_rows=least))

    def _step_without_shares(self, num_samples: int | None, is_usable: bool) -> None:
        """Hosts that join take their parts from a `SharedBatchSampler`."""
        if self.worker.live is None or not self.worker.has_sampler:
            kind = "DividedBatchSampler" if self.worker.live is None else "SharedBatchSampler"
            raise UsageError(
                f"with divide_batches=True, draw the batches from a {kind} of this optimizer. One loader cannot serve "
                "two such optimizers: wrap a list of both in one, or remove divide_batches"
            )
        self.worker.step(required(num_samples) or None if is_usable else None)

    def _wait_for_speeds(self, handle: Handle) -> None:
        coordinator = self.worker.coordinator
        coordinator.communicator.wait_until(lambda: handle.done() or bool(coordinator.left_behind()))
        if not handle.done() and (who := coordinator.left_behind()):
            raise CoordinationError(
                f"{who} after fewer steps than rank {coordinator.communicator.rank}, but ranks that divide each batch "
                "must all take every step: end training on all ranks at once"
            )

    def at_drain(self) -> None:
        """Completes the exchange of speeds, unless a rank has taken fewer steps and so may not have begun it."""
        if (shares := self.shares) is not None and shares.follow_speeds:
            counts = self.worker.coordinator.communicator.allgather(shares.num_steps)
            if len(set(counts)) == 1:
                shares.settle()

    def close(self) -> None:
        """A rank that has stopped a step early owes the others its times."""
        if (shares := self.shares) is not None:
            for _ in range(shares.num_steps, max(self.worker.coordinator.meet("close()", shares.num_steps))):
                shares.end_step()
            shares.settle()


def required(num_samples: int | None) -> int:
    if num_samples is None:
        raise UsageError(
            "the ranks' parts of a batch differ in size, so a step must know this one's: call "
            "optimizer.step(num_samples=len(inputs)) or scaler.step(optimizer, num_samples=len(inputs)), with the "
            "number of tokens instead if the loss is their mean"
        )
    if num_samples != int(num_samples):
        raise UsageError(
            f"num_samples is {float(num_samples):g}, but must be a whole number: if the loss has class weights, "
            'compute it with reduction="none", and take the mean over the samples'
        )
    return int(num_samples)
