"""Divided steps under a named algorithm, such as a forecast or local steps, which a `DistributedOptimizer` runs.

Each rank keeps the gradient of its own rows, and the algorithm communicates in `optimizer.step()`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import nn

from pushreduce import algorithms, torch_private
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.auto.choice import Choice, choose_fastest_host
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.base.local_update import refuse_closure
from pushreduce.algorithms.components.optimizer_state import keeping_state
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import remedy
from pushreduce.compression.setting import compression_named
from pushreduce.gradients.combiner import Combiner
from pushreduce.gradients.mean_gradient import MeanGradient
from pushreduce.optimizer import process
from pushreduce.optimizer.batches.divided_script import DividedScript
from pushreduce.optimizer.choice.automatic_choice import AutomaticChoice, Takeover
from pushreduce.optimizer.guards.rank_local import refuse_outside
from pushreduce.optimizer.guards.unfreezing import follow_optimizer
from pushreduce.optimizer.guards.worker import GuardedWorker
from pushreduce.optimizer.keywords import settings_of
from pushreduce.optimizer.optimizer import DistributedOptimizer
from pushreduce.optimizer.resuming import plain_optimizer
from pushreduce.optimizer.resuming.part import has_choice
from pushreduce.optimizer.speed.step_clock import StepClock

type Synchroniser = MeanGradient | DistributedOptimizer
"""What keeps the ranks' models together. Both kinds have `communicator`, `consensus()` and `close()`."""

_OF_MEAN = {"compression", "without_residual"}
"""The settings of all-reduce SGD that `MeanGradient` has too."""


def synchroniser_for(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    ranks: Communicator,
    algorithm: str,
    settings: Mapping[str, Any],
) -> Synchroniser:
    """Returns what a trainer's divided steps need for an algorithm and its settings. It is collective."""
    refuse_closure(optimizer)
    if algorithm == algorithms.AUTO and not settings:
        return MeanGradient(model, optimizer, ranks, compression_named(algorithms.AUTO))
    if algorithm == ALL_REDUCE.algorithm and settings.keys() <= _OF_MEAN:
        given = build_on_all(ranks, lambda: settings_of(algorithm, dict(settings)))
        has_residuals = not given.without_residual
        return MeanGradient(model, optimizer, ranks, given.chosen_compression, has_residuals=has_residuals)
    return DistributedOptimizer(
        optimizer, model, algorithm, communicator=ranks, divide_batches=ranks.size > 1, **settings
    )


def stepped_by(synchroniser: Synchroniser) -> torch.optim.Optimizer:
    """Returns the optimizer that the trainer must step."""
    return synchroniser.optimizer if isinstance(synchroniser, MeanGradient) else synchroniser


def combiner_of(synchroniser: Synchroniser) -> Combiner:
    """Returns what combines the gradients of divided steps. Call it once."""
    if isinstance(synchroniser, MeanGradient):
        return synchroniser
    return synchroniser.batches.divide_with(OwnGradients)


class _Successor(DistributedOptimizer):
    """The optimizer with which `auto` continues a job that has begun with a `MeanGradient`."""

    def __init__(self, mean: MeanGradient) -> None:
        self._takeover = Takeover(mean.progress.job or Job(), mean.progress.meter)
        mean.progress.has_named_model = True  # This optimizer's line will list what differs from one machine.
        mean.close()
        super().__init__(
            mean.optimizer, mean.model, algorithms.AUTO, communicator=mean.communicator, divide_batches=True
        )
        assert self._automatic is not None
        self._automatic.is_resumed = mean.progress.is_resumed

    def _register(self, *, has_loaded_part: bool) -> None:
        # The optimizer's state comes from this job's own steps, so no part of it has been lost.
        super()._register(has_loaded_part=True)

    def adopt(self, choice: Choice, when: str) -> None:
        """Prints a choice, and switches to it. It is collective."""
        assert self._automatic is not None
        self._automatic.announce(self._worker, choice, when)


def successor_of(mean: MeanGradient) -> DistributedOptimizer | None:
    """Returns the optimizer with which a trainer must continue under `auto`, if any. All ranks call it between steps.

    There are two causes. The job may have loaded a checkpoint that holds the settings of another algorithm. Or it has
    proved slower than its fastest host, which then trains alone.
    """
    if not mean.is_automatic:
        return None
    if mean.awaits_first_step:
        mean.awaits_first_step = False
        return _successor_for_stored_choice(mean)
    if (step := mean.progress.fastest_host.take_losing_step()) is None:
        return None
    job = mean.progress.job or Job()
    rest_of_job = job._replace(num_steps=max(job.num_steps - mean.clock.num_steps, 1))
    mean.settle()
    with mean.coordinator.stopwatch.setting_up():
        choice = choose_fastest_host(
            mean.communicator, mean.model, mean.optimizer, mean.parameters, rest_of_job, step
        )
        if choice is None:
            return None
        successor = _Successor(mean)
        successor.adopt(choice, f"from step {mean.clock.next_step} on, ")
    return successor


def _successor_for_stored_choice(mean: MeanGradient) -> DistributedOptimizer | None:
    own = has_choice(plain_optimizer.waiting_for(mean.optimizer))
    have_choices = mean.coordinator.all_gather_object("the loaded state", own)
    if not any(have_choices):
        return None
    # Under local steps, each host has saved its own momentum. That of rank 0 is outdated if another trains alone.
    with keeping_state(mean.optimizer, offloads=True) if all(have_choices) else nullcontext():
        return _Successor(mean)


class OwnGradients(DividedScript, Combiner):
    """Weights this rank's gradient for the algorithm of a `DistributedOptimizer`, and takes that optimizer's steps."""

    compares_batches = False

    def __init__(self, worker: GuardedWorker, clock: StepClock, automatic: AutomaticChoice | None) -> None:
        if worker.sharded is not None or worker.live is not None:
            raise UsageError(
                "a divided step needs the whole model on fixed ranks: "
                + remedy("with FSDP2 or join, use optimizer.prepare()", if_unchanged="for FSDP2, add --ddp")
            )
        super().__init__(worker, clock, automatic, batch_size=1)
        self.model = worker.model
        self.coordinator = worker.coordinator
        self.before_closing = lambda: None
        self._is_repeated = False
        self._num_samples = 1
        """The samples that this rank counts for the coming step."""
        self._shares_of_step: list[float] = []
        """The fraction with which each rank's gradient counts in the coming step."""
        self._used: list[nn.Parameter] = []
        """The parameters that got a gradient in the last step in which this rank had rows."""

    @property
    def device(self) -> torch.device:
        return self.worker.algorithm.parameters.device

    @property
    def is_closed(self) -> bool:
        return self.worker.is_closed

    @property
    def has_mean_gradient(self) -> bool:
        # Until they have chosen their settings, `forecast` and `streaming` run all-reduce SGD.
        return self.worker.has_mean_gradient

    @property
    def holds_shared_weights(self) -> bool:
        return self.worker.algorithm.holds_shared_weights

    @property
    def shared_writes(self) -> Collection[torch.Tensor]:
        return self.worker.updates.norm_limits.weights

    def begin_step(self) -> None:
        """Does nothing, because the optimizer's guards follow the script."""

    def accumulating(self) -> AbstractContextManager[None]:
        return self.worker.no_sync()

    def last_pass(self, weight: float) -> AbstractContextManager[None]:
        return self.worker.sending(weight)

    def combine(self, counts: Sequence[int], factor: float, checksum: int, *, steps_next: bool) -> bool:
        worker = self.worker
        num_own = counts[self.ranks.rank]
        if self._automatic is not None and not self._automatic.is_final:
            self._automatic.end_passes(num_own)
        if num_own:
            self._used = [parameter for parameter in worker.parameters if parameter.grad is not None]
        elif worker.early_average is not None:
            # After an overflow, `.grad` may still hold the ranks' last mean gradient, because no step has used it.
            # A backward pass would take that mean out again, but this rank has made none.
            worker.early_average.before_accumulating()
        follow_optimizer(worker, in_step=True)  # Parameters that were just unfrozen must be scaled too.
        self._scale_gradients(counts, factor)
        # This does nothing unless the algorithm averages before the step.
        worker.average_gradients(self._num_samples if steps_next else 0)
        self._ensure_gradients()
        return True

    def mean_async(self, loss: torch.Tensor) -> Callable[[], torch.Tensor]:
        def wait() -> torch.Tensor:
            own = torch.cat([loss, torch.full_like(loss, self.sees_new_loss)])
            # An average would wait behind the algorithm's messages, which a collective call does not.
            means = process.mean(own, communicator=self.ranks)
            self.has_new_loss = bool(means[1])
            return means[:1]

        return wait

    def stop_sending(self) -> None:
        """Lets the algorithm go on, but without a further choice, because no choice could save time."""
        self._is_repeated = True
        if self._automatic is not None and self.worker.early_average is not None:
            self._automatic.keep_algorithm()

    def _scale_gradients(self, counts: Sequence[int], factor: float) -> None:
        """Scales the sum over this rank's passes, and records the samples and shares for `take_step`."""
        worker = self.worker
        num_ranks = self.ranks.size
        total_rows = sum(counts)
        num_own = counts[self.ranks.rank]
        if worker.algorithm.holds_shared_weights:
            # All ranks have the same parameters and apply the mean gradient. Each has the sum over its own
            # passes, so the plain mean is the right one, and all ranks must count equally.
            self._num_samples = max(total_rows // num_ranks, 1)
            self._shares_of_step = [1 / num_ranks] * num_ranks
        else:
            # This rank's gradient must by itself be an estimate of the whole batch's. So it is scaled to the
            # rows of an equal local batch, and counts by its real share. An idle rank must not divide by 0.
            self._num_samples = num_own
            self._shares_of_step = [count / total_rows for count in counts]
            factor *= total_rows / (num_ranks * num_own or 1)
        if factor != 1.0 and worker.gradients:
            torch_private.foreach_mul_(worker.gradients, factor)

    def _ensure_gradients(self) -> None:
        """Gives this rank gradients of zero if it has none, unless the ranks have averaged theirs already."""
        worker = self.worker
        # Clipping and loss scaling must run on all ranks or on none, and skip a rank without gradients.
        if not (worker.has_mean_gradient or worker.gradients):
            # `_used` is empty until this rank has had rows.
            for parameter in self._used or worker.parameters:
                parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None

    def take_step(self, num_samples: int | None, *, is_usable: bool) -> None:
        """Takes the step that `combine` has prepared. It ignores `num_samples`."""
        if self.worker.trained_outside and self.ranks.size > 1 and not self._is_repeated:
            refuse_outside(self.worker.trained_outside)
        count = self._num_samples if is_usable else 0  # With 0, this rank takes part without a gradient.
        early = self.worker.early_average
        # With a divisor, all-reduce SGD sends the gradients without first comparing the ranks' batch sizes.
        averages_in_step = early is not None and not early.averages_early
        self.step(count, self._shares_of_step, loss_divisor=count if averages_in_step else None)

    def close(self) -> None:
        self.before_closing()
        super().close()
