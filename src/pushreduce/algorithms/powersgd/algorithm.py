"""PowerSGD (Vogels, Karimireddy, Jaggi 2019), which all-reduces a low-rank approximation of each gradient.

A parameter's gradient is a matrix M [rows, columns]. One warm-started power iteration finds a rank-r approximation of
its mean over the workers. The numbers are the lines of the paper's Algorithm 1:

    P <- mean_i(M_i Q)                          (3, 4)  a small all-reduce, `left` in the code
    P <- orthonormal columns that span P        (5)     linearly dependent columns become zero
    Q <- mean_i(M_i^T P)                        (6, 7)  a second small all-reduce, `right` in the code
    all workers apply the same P Q^T            (11)

The residual of worker i is R_i = M_i - P (M_i^T P)^T. The flag `--residual` selects how it is used:

    late:      The residuals are all-reduced uncompressed while the next gradient is computed, and the next step applies
               P Q^T + mean_i(R_i). Every mean gradient is thus applied completely, though partly one step late.
               `finish()` waits for that all-reduce but keeps its result for the next step, so it changes nothing.
    feedback:  The next step uses M_i <- g_i + R_i, and nothing else is sent (error feedback: Algorithm 2, lines 7
               and 9).

Vectors, and matrices that are no larger than their P and Q, are averaged uncompressed together with P. Means are taken
over samples, so rank i weights everything that it sends, including R_i, by its batch size b_i. A rank without a
gradient has b_i = 0 and keeps its residual for its next gradient.

Workers stay identical as long as they compute the same result from the same P and Q. Different hardware or thread
counts round differently, by about 1e-5 of most updates. A single worker runs plain SGD. The arithmetic is in
`compression/power_iteration.py`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import Contributions, dense_gradient, own_gradients
from pushreduce.algorithms.components.control_counters import ControlCounters, CountedMessage
from pushreduce.algorithms.families.gradient_averaging import GradientAveraging
from pushreduce.algorithms.powersgd.settings import PowerSGDSettings
from pushreduce.communication.interface.handles import Handle
from pushreduce.compression.error_feedback import refuse_lost_residuals
from pushreduce.compression.matrices import as_gradient_of, matrix_positions
from pushreduce.compression.power_iteration import PowerIteration


@dataclass(frozen=True)
class _InFlight:
    """The all-reduce of the residuals R_i."""

    handle: Handle
    low_rank_norm: torch.Tensor
    """The norm of P Q^T over all matrices."""


class PowerSGD(GradientAveraging):
    """One worker of PowerSGD. It needs extra memory for one set of gradients.

    Args:
        settings: the compression rank, and how the residual is used.
        seed: the seed of the initial Q.

    See `Algorithm` for the other arguments.
    """

    def _set_up_worker(self, settings: PowerSGDSettings | None, seed: int) -> None:
        super()._set_up_worker(settings, seed)
        self.settings = settings or PowerSGDSettings()
        self._is_late = self.settings.gradient_rest == "late"
        # No matrix is larger than its factors of full rank, so a single worker compresses nothing.
        rank = self.settings.matrix_rank if self.communicator.size > 1 else self.parameters.num_elements
        self._low_rank = PowerIteration(
            self.parameters.parameters,
            rank,
            seed,
            self.parameters.payload_dtype,
            feeds_back=not self._is_late,
        )
        self._matrices = self._low_rank.feedback.residuals
        """The residual of each compressed matrix, by its index."""
        self._residuals = self._low_rank.residuals
        parameters = self.parameters.parameters
        self._uncompressed = [parameter for i, parameter in enumerate(parameters) if i not in self._matrices]
        self._in_order = [*self._uncompressed, *(parameters[index] for index in self._matrices)]
        self._contributions = Contributions(self._in_order, self.optimizer)
        self._finite_to_send = self.new_finite_check()
        self._in_flight: _InFlight | None = None

    def _step(self, num_samples: int) -> None:
        if self.communicator.size > 1:
            self._run(
                self._take_round(num_samples if num_samples > 0 and self.updater.unscale_and_check() else 0)
            )
        elif num_samples > 0:
            self._record_round(num_samples)
            self._single_worker_step(num_samples)

    def _finish(self) -> Waits[None]:
        """Takes rounds without a gradient until all ranks are finishing. A late residual is kept for the next step."""
        if self.communicator.size == 1:
            self._apply_counters(ControlCounters(stop_wanted=int(self._stop_wanted)))
            return
        while not (yield from self._take_round(0, finishing=True)):
            pass
        yield from self._wait_for_residuals()

    # -- a round of all ranks --------------------------------------------------------------------------------------

    def _take_round(self, num_samples: int, *, finishing: bool = False) -> Waits[bool]:
        """Takes one step, with no gradient if there are 0 samples. Returns whether all ranks were finishing."""
        learning_rate = 0.0 if finishing else self._compared_learning_rate
        with self._computing():
            lefts = self._low_rank.lefts(own_gradients(self.parameters.parameters, num_samples))  # (3)
            parts = [
                *(self._own_gradient(parameter, num_samples) for parameter in self._uncompressed),
                *lefts,
            ]
            if not self.updater.tolerates_non_finite:
                self.check_finite(self._finite_to_send, parts)
            counters = torch.empty(ControlCounters.LENGTH, dtype=parts[0].dtype, device="cpu")
            ControlCounters(num_samples, int(finishing), int(self._stop_wanted), learning_rate).write_to(
                counters
            )
            contributions = torch.tensor(
                self._contributions.own(num_samples), dtype=counters.dtype, device="cpu"
            )
            message = [num_samples * part for part in parts]
        on_cpu = [contributions, counters]
        *means, contributions, counters = yield from self._average("left", message, on_cpu)  # (4)
        totals = ControlCounters.sum_from(counters, self.communicator.size)
        if totals.samples > 0:
            torch_private.foreach_div_(means, contributions[-1])
            uncompressed = means[: len(self._uncompressed)]
            lefts = means[len(self._uncompressed) :]
            yield from self._wait_for_residuals()
            if self._is_late:
                self._mark_late_gradients(contributions)
            low_rank = yield from self._split(lefts, num_samples * self.communicator.size / totals.samples)
            self._update([*uncompressed, *low_rank], num_samples, contributions)
        else:
            self._low_rank.abandon()
        self._apply_counters(totals, learning_rate)
        self._num_steps += num_samples > 0
        return totals.finishing == self.communicator.size

    def _split(self, lefts: list[torch.Tensor], weight: float) -> Waits[list[torch.Tensor]]:
        """Returns the gradient to apply for each matrix, and keeps or sends the residuals.

        Args:
            lefts: the means of M_i Q.
            weight: this rank's b_i divided by the mean over the ranks.
        """
        if not self._matrices:
            return []
        with self._computing():
            own_rights = self._low_rank.rights(lefts)  # (5, 6)
            message = [weight * right for right in own_rights]
        rights = yield from self._average("right", message)  # (7)
        with self._computing():
            applied = self._low_rank.approximations(rights, weight)  # (11)
            if self._is_late:
                self._in_flight = _InFlight(self._post(self._residuals, "rests"), _norm(rights))
            elif weight > 0:
                self._report_low_rank_share(_norm(own_rights))
        return applied

    def _own_gradient(self, parameter: nn.Parameter, num_samples: int) -> torch.Tensor:
        """Returns a gradient in the payload's dtype, or zeros if this rank has none."""
        dtype = self.parameters.payload_dtype
        if num_samples == 0 or parameter.grad is None:
            return torch.zeros_like(parameter, dtype=dtype)
        return dense_gradient(parameter).to(dtype)

    def _mark_late_gradients(self, reduced: torch.Tensor) -> None:
        """Marks a matrix as having a gradient if no rank has a new one but a late residual remains."""
        has_gradient = reduced.tolist()
        for i, residual in enumerate(self._matrices.values(), len(self._uncompressed)):
            if not has_gradient[i] and residual.any():
                reduced[i] = 1.0

    def _update(self, gradients: Sequence[torch.Tensor], num_samples: int, reduced: torch.Tensor) -> None:
        """Applies the same update on all ranks, at the mean of their learning rates.

        Args:
            gradients: the gradients, in the order of `_in_order`.
            reduced: the mean of the ranks' `Contributions`.
        """
        means = [
            as_gradient_of(parameter, gradient)
            for parameter, gradient in zip(self._in_order, gradients, strict=True)
        ]
        with self._contributions.at_mean_rates(reduced):
            self._contributions.place(means, reduced, 0)
            self._local_update()
            self._record_round(num_samples)
        self._round += 1
        if num_samples == 0:
            self._contributions.withdraw()

    def _record_round(self, num_samples: int) -> None:
        facts: dict[str, Any] = {"num_samples": num_samples, "learning_rate": self._learning_rate}
        if self._round == 0:
            facts["matrices"] = matrix_positions(self._matrices, self.parameters.parameters)
        self._record("round", round=self._round, **facts)

    # -- communication ---------------------------------------------------------------------------------------------

    def _post(self, message: torch.Tensor, what: str) -> Handle:
        self.stats.messages += 1
        self.stats.bytes_sent += message.nbytes
        return self.communicator.average_async(message, self._name(what), out=message)

    def _average(
        self, what: str, parts: Sequence[torch.Tensor], counters: Sequence[torch.Tensor] = ()
    ) -> Waits[list[torch.Tensor]]:
        """Returns the mean of each part, and then of each CPU vector in `counters`, using a single message."""
        with self._timed("communication_seconds"):
            num_counters = sum(map(len, counters))
            whole = torch.cat([*(part.flatten() for part in parts), parts[0].new_empty(num_counters)])
            message = CountedMessage(whole, num_counters)
            if counters:
                torch.cat(list(counters), out=message.counters)
            self.stats.messages += 1
            self.stats.bytes_sent += whole.nbytes
            handle = message.start(self.communicator, self._name(what))
        with self._timed("blocked_seconds"):
            yield Wait(handle.done)
        handle.wait()
        means = message.mean_values.split([part.numel() for part in parts])
        mean_counters = message.mean_counters.split(list(map(len, counters))) if counters else ()
        return [*(mean.view(part.shape) for mean, part in zip(means, parts, strict=True)), *mean_counters]

    def _wait_for_residuals(self) -> Waits[None]:
        """Waits for the all-reduce of the residuals, if one is in flight. Each residual then holds the mean."""
        if self._in_flight is None:
            return
        in_flight = self._in_flight
        self._in_flight = None
        with self._timed("blocked_seconds"):
            yield Wait(in_flight.handle.done)
        in_flight.handle.wait()
        with self._timed("communication_seconds"):
            self._report_low_rank_share(in_flight.low_rank_norm)

    def _report_low_rank_share(self, low_rank_norm: torch.Tensor) -> None:
        """Reports the share of the matrices' norm that P Q^T captures, which is orthogonal to the residual."""

        def report(norms: list[float]) -> None:
            if (norm := math.hypot(*norms)) > 0.0:
                self.stats.gauges["low_rank_share"] = norms[0] / norm

        self._late_reads.add(torch.stack([low_rank_norm, _norm([self._residuals])]), report)

    # -- the state -------------------------------------------------------------------------------------------------

    def _state(self) -> dict[str, Any]:
        return {
            **super()._state(),
            "gradient_rest": self.settings.gradient_rest,
            "rights": dict(self._low_rank.last_rights),
            "rests": self._low_rank.feedback.residuals,
        }

    def _restore(self, state: dict[str, Any]) -> None:
        """Restores the state. A late residual is equal on all ranks and can be used for error feedback, but not vice
        versa.
        """
        residuals = state["rests"]
        if residuals and self._is_late and state["gradient_rest"] == "feedback":
            raise ValueError(
                "every worker holds its own error-feedback residual: resume with --residual feedback, or start a "
                "new run"
            )
        when = f"at --compression-rank {self.settings.matrix_rank}"
        refuse_lost_residuals(residuals, [self._low_rank.feedback], "resume with a lower rank", when)
        super()._restore(state)
        self._low_rank.restore(residuals, state["rights"])

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        self._low_rank.feedback.reset()


def _norm(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Returns the L2 norm of all tensors together."""
    return torch.linalg.vector_norm(torch.stack(torch_private.foreach_norm(list(tensors))))
