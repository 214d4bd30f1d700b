"""The optimizer's step of one rank: clipped and unscaled if asked, and what is done where numbers are not finite."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch

from pushreduce.algorithms.base.finite import FiniteCheck, sum_of
from pushreduce.algorithms.base.progress import Stats, Timed
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.flat import FlatParameters


class LocalUpdate:
    """The part of every algorithm that all take from it as it is; who averages gradients does a piece of it otherwise.

    Args:
        optimizer, communicator, parameters: of the algorithm.
        max_grad_norm, skip_non_finite, scaler: see `contract.Shared`.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        parameters: FlatParameters,
        *,
        max_grad_norm: float | None,
        skip_non_finite: bool,
        scaler: torch.amp.GradScaler | None,
    ) -> None:
        self.optimizer, self.communicator, self.parameters = optimizer, communicator, parameters
        self.max_grad_norm, self.skip_non_finite, self.scaler = max_grad_norm, skip_non_finite, scaler
        self.stats = Stats()
        self.step_optimizer: Callable[[], object] = lambda: optimizer.step()
        """Runs the optimizer for one update. A caller may replace it, to add checks around it."""
        self._finite_checks: list[FiniteCheck] = []
        self._finite = self.new_finite_check()
        self._num_steps = 0
        """That this rank has taken with a gradient."""

    @property
    def updating(self) -> LocalUpdate:
        """The object that runs the optimizer: this one, unless it delegates to another algorithm."""
        return self

    def _local_update(self) -> None:
        """The optimizer's step on the gradients as they are in `.grad`, clipped and unscaled if asked."""
        with self._timed("local_update_seconds"):
            self._take_optimizer_step()
            self.check_finite(self._finite, self.parameters.buffers)

    def _take_optimizer_step(self) -> None:
        if self.scaler is not None:
            self.scaler.unscale_(self.optimizer)
        self._clip()
        if self.scaler is not None:
            self.scaler.step(self.optimizer)
            self.scaler.update()
        elif not self.skip_non_finite or self._gradients_are_finite():
            self.step_optimizer()

    def _clip(self) -> None:
        # These are the two halves of clip_grad_norm_, which `DistributedOptimizer` may intercept in a script.
        if self.max_grad_norm is not None:
            parameters = self.parameters.parameters
            norm = torch.nn.utils.get_total_norm([each.grad for each in parameters if each.grad is not None])
            torch.nn.utils.clip_grads_with_norm_(parameters, self.max_grad_norm, norm)

    @property
    def leaves_out_non_finite(self) -> bool:
        """Whether a gradient that is not finite is no fault."""
        return self.skip_non_finite or self.scaler is not None

    def _gradients_are_finite(self) -> bool:
        gradients = [p.grad for p in self.parameters.parameters if p.grad is not None]
        return not gradients or math.isfinite(sum_of(gradients))

    def _gradient_counts(self) -> bool:
        """Whether this rank's gradient is to be added to others', unscaled: one that is not finite may be left out."""
        if self.scaler is not None:
            self.scaler.unscale_(self.optimizer)
            self.scaler.update()
        return not self.leaves_out_non_finite or self._gradients_are_finite()

    def new_finite_check(self) -> FiniteCheck:
        """One that `finish()` settles."""
        self._finite_checks.append(FiniteCheck())
        return self._finite_checks[-1]

    def check_finite(self, check: FiniteCheck, tensors: Sequence[torch.Tensor]) -> None:
        """Raises FloatingPointError where `tensors`, of the step under way, are not finite."""
        if (step := check.look(tensors, self._step_number)) is not None:
            self._refuse_non_finite(step)

    @property
    def _step_number(self) -> int:
        """Of the step under way, counted from 1."""
        return self._num_steps + 1

    def _refuse_non_finite(self, step: int) -> None:
        """Always raises."""
        raise FloatingPointError(
            f"the gradient at step {step} is not finite on rank {self.communicator.rank}, or the update made of it"
        )

    def _timed(self, counter: str) -> Timed:
        """Adds the time inside to that counter of `stats`, and gives it a name in a profiler's trace."""
        return Timed(self.stats, counter, self.communicator.clock)

    @property
    def _learning_rate(self) -> float:
        return float(self.optimizer.param_groups[0]["lr"])
