"""PowerSGD (Vogels, Karimireddy, Jaggi 2019): of the mean gradient a part of low rank at once, the rest afterwards.

The gradient of a parameter is a matrix M [rows, columns]. One power iteration, which begins where the last one ended,
finds of the mean over workers a part of rank r that has most of it (Algorithm 1, by its lines):

    P <- mean_i(M_i Q)                          (3, 4)  `left` below; a small all-reduce
    P <- orthonormal columns that span P's      (5)     zeros for those that others span
    Q <- mean_i(M_i^T P)                        (6, 7)  `right`; another
    P Q^T, the same on all workers, is applied  (11)

Of M_i is left R_i = M_i - P (M_i^T P)^T, and what becomes of it is a setting:

    late:      applied is P Q^T + mean_i(R_i) of the step before, which has been averaged in full while the gradient was
               computed: all of every mean gradient, a part of it one step late. `finish()` waits for that average, and
               keeps it for the next step, so that it changes nothing
    feedback:  M_i <- g_i + R_i in the next step, and nothing else travels (Algorithm 2, lines 7 and 9)

What is no matrix, or no larger than its P and Q, is averaged in full with P. Means are over samples: b_i weighs what
rank i sends, R_i included, and is 0 where it has no gradient; what it keeps then waits for its next one.

Workers stay identical as far as they compute the same from the same P and Q. Processors of several types, or with
several numbers of threads, round otherwise: by some 1e-5 of most updates. One worker alone is plain SGD.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Shared
from pushreduce.algorithms.base.waiting import Wait, Waits
from pushreduce.algorithms.components.averaged_gradients import Contributions, dense_gradient
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.families.gradient_averaging import GradientAveraging
from pushreduce.algorithms.powersgd.settings import PowerSGDSettings
from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.compression.matrices import (
    Matrix,
    as_gradient_of,
    find_matrices,
    orthonormalise,
    places_of,
)

if TYPE_CHECKING:
    from typing_extensions import Unpack


@dataclass(frozen=True)
class _InFlight:
    """The average of all R_i."""

    handle: Handle
    norm_at_once: float
    """Of P Q^T, over all matrices."""


class PowerSGD(GradientAveraging):
    """PowerSGD; memory beside the model and its gradients: one more set of gradients.

    Args: those of `GradientAveraging`, and
        settings: the rank, and what becomes of the rest.
        seed: of the first Q.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        communicator: Communicator,
        settings: PowerSGDSettings | None = None,
        *,
        seed: int = 0,
        **shared: Unpack[Shared],
    ) -> None:
        super().__init__(model, optimizer, communicator, **shared)
        self.settings = settings or PowerSGDSettings()
        self._is_late = self.settings.gradient_rest == "late"
        self._matrices: list[Matrix] = []
        if communicator.size > 1:
            self._matrices, self._rests = find_matrices(
                self.parameters.parameters, self.settings.matrix_rank, seed, self.parameters.payload_dtype
            )
        indices = {matrix.index for matrix in self._matrices}
        self._in_full = [each for i, each in enumerate(self.parameters.parameters) if i not in indices]
        self._in_order = [*self._in_full, *(matrix.parameter for matrix in self._matrices)]
        self._contributions = Contributions(self._in_order, optimizer)
        self._finite_to_send = self.new_finite_check()
        self._in_flight: _InFlight | None = None

    def _step(self, num_samples: int) -> None:
        if self.communicator.size > 1:
            self._run(
                self._take_round(num_samples if num_samples > 0 and self.updater.unscale_and_check() else 0)
            )
        elif num_samples > 0:
            self._record_round(num_samples)
            self._take_alone(num_samples)

    def _finish(self) -> Waits[None]:
        """Rounds without a gradient until all say that they finish; what is late then waits for the next step."""
        if self.communicator.size == 1:
            self._take_note(ControlCounters(stop_wanted=int(self._stop_wanted)))
            return
        while not (yield from self._take_round(0, finishing=True)):
            pass
        yield from self._end_average()

    # -- a round of all ranks --------------------------------------------------------------------------------------

    def _take_round(self, num_samples: int, *, finishing: bool = False) -> Waits[bool]:
        """The step of all; with 0 samples a part in the others'. Returns whether all ranks were finishing."""
        rate = 0.0 if finishing else self._learning_rate
        with self._computing():
            own = [self._own_matrix(matrix, num_samples) for matrix in self._matrices]  # M_i
            lefts = [m @ matrix.begin() for m, matrix in zip(own, self._matrices, strict=True)]  # (3)
            parts = [*(self._own_gradient(each, num_samples) for each in self._in_full), *lefts]
            if not self.updater.tolerates_non_finite:
                self.check_finite(self._finite_to_send, parts)
            counters = parts[0].new_empty(ControlCounters.LENGTH)
            ControlCounters(num_samples, int(finishing), int(self._stop_wanted), rate).write_to(counters)
            contributions = parts[0].new_tensor(self._contributions.own(num_samples))
            message = [*(num_samples * part for part in parts), contributions, counters]
        *means, contributions, counters = yield from self._average("left", message)  # (4)
        told = ControlCounters.sum_from(counters, self.communicator.size)
        if told.samples > 0:
            torch._foreach_div_(means, contributions[-1])
            in_full, lefts = means[: len(self._in_full)], means[len(self._in_full) :]
            yield from self._end_average()
            if self._is_late:
                self._add_late_to(contributions)
            low_rank = yield from self._split(own, lefts, num_samples * self.communicator.size / told.samples)
            self._update([*in_full, *low_rank], num_samples, contributions)
        self._take_note(told, rate)
        self._num_steps += num_samples > 0
        return told.finishing == self.communicator.size

    def _split(
        self, own: list[torch.Tensor], lefts: list[torch.Tensor], weight: float
    ) -> Waits[list[torch.Tensor]]:
        """Returns what is to be applied of every matrix; what it leaves is kept, or on its way.

        Args:
            own: M_i; emptied.
            lefts: the mean of M_i Q.
            weight: of this rank: b_i over the ranks' mean.
        """
        if not self._matrices:
            return []
        with self._computing():
            lefts = orthonormalise(lefts)  # (5)
            own_rights = [m.T @ left for m, left in zip(own, lefts, strict=True)]  # (6)
            message = [weight * right for right in own_rights]
        rights = yield from self._average("right", message)  # (7)
        applied = []
        with self._computing():
            for matrix, left, own_right, right in zip(self._matrices, lefts, own_rights, rights, strict=True):
                m, matrix.right = own.pop(0), right
                if self._is_late:
                    applied.append(torch.addmm(matrix.rest, left, right.T))  # (11), and what is late
                    torch.addmm(
                        m, left, own_right.T, beta=weight, alpha=-weight, out=matrix.rest
                    )  # R_i, weighted
                else:
                    applied.append(left @ right.T)  # (11)
                    matrix.rest.addmm_(left, own_right.T, alpha=-1)  # Algorithm 2, (9)
                matrix.parameter.grad = None  # the next matrix may take its memory
            if self._is_late:
                self._in_flight = _InFlight(self._post(self._rests, "rests"), _norm(rights))
            elif weight > 0:
                self._note_share(_norm(own_rights))
        return applied

    def _own_gradient(self, parameter: nn.Parameter, num_samples: int) -> torch.Tensor:
        """In the type that travels; zeros where this rank has none."""
        dtype = self.parameters.payload_dtype
        if num_samples == 0 or parameter.grad is None:
            return torch.zeros_like(parameter, dtype=dtype)
        return dense_gradient(parameter).to(dtype)

    def _own_matrix(self, matrix: Matrix, num_samples: int) -> torch.Tensor:
        """M_i; zeros where this rank has no gradient, and what it keeps waits."""
        gradient = self._own_gradient(matrix.parameter, num_samples).reshape(matrix.rest.shape)
        if self._is_late or num_samples == 0 or matrix.parameter.grad is None:
            return gradient
        return matrix.rest.add_(gradient)  # Algorithm 2, (7)

    def _add_late_to(self, told: torch.Tensor) -> None:
        """A matrix has a gradient, too, where nobody has one now and something is late."""
        first, end = len(self._in_full), len(self._in_order)
        for i, has_gradient in enumerate(told[first:end].tolist(), first):
            if not has_gradient and self._matrices[i - first].rest.any():
                told[i] = 1.0

    def _update(self, gradients: Sequence[torch.Tensor], num_samples: int, told: torch.Tensor) -> None:
        """The same on all ranks, and at the mean of their rates.

        Args:
            gradients: in the order of `_in_order`.
            told: the mean `Contributions`.
        """
        means = [
            as_gradient_of(parameter, gradient)
            for parameter, gradient in zip(self._in_order, gradients, strict=True)
        ]
        with self._contributions.at_mean_rates(told):
            self._contributions.place(means, told, 0)
            self._local_update()
            self._record_round(num_samples)
        self._round += 1
        if num_samples == 0:
            self._contributions.withdraw()

    def _record_round(self, num_samples: int) -> None:
        facts: dict[str, Any] = {"num_samples": num_samples, "learning_rate": self._learning_rate}
        if self._round == 0:
            facts["matrices"] = places_of([each.index for each in self._matrices], self.parameters.parameters)
        self._record("round", round=self._round, **facts)

    # -- what travels ----------------------------------------------------------------------------------------------

    def _post(self, message: torch.Tensor, what: str) -> Handle:
        self.stats.messages += 1
        self.stats.bytes_sent += message.nbytes
        return self.communicator.average_async(message, self._name(what), out=message)

    def _average(self, what: str, parts: Sequence[torch.Tensor]) -> Waits[list[torch.Tensor]]:
        """The mean of each part over all ranks, in one message."""
        with self._timed("communication_seconds"):
            handle = self._post(torch.cat([part.flatten() for part in parts]), what)
        with self._timed("blocked_seconds"):
            yield Wait(handle.done)
        means = handle.wait().split([part.numel() for part in parts])
        return [mean.view(part.shape) for mean, part in zip(means, parts, strict=True)]

    def _end_average(self) -> Waits[None]:
        """Leaves in every `rest` the mean of the last round's R_i, if that is still under way."""
        if self._in_flight is None:
            return
        in_flight, self._in_flight = self._in_flight, None
        with self._timed("blocked_seconds"):
            yield Wait(in_flight.handle.done)
        in_flight.handle.wait()
        with self._timed("communication_seconds"):
            self._note_share(in_flight.norm_at_once)

    def _note_share(self, norm_at_once: float) -> None:
        """Of the matrices' norm; P Q^T and what it leaves are orthogonal."""
        norm = math.hypot(norm_at_once, _norm([self._rests]))
        if norm > 0.0:
            self.stats.gauges["low_rank_share"] = norm_at_once / norm

    # -- the state -------------------------------------------------------------------------------------------------

    def _state(self) -> dict[str, Any]:
        return {
            **super()._state(),
            "gradient_rest": self.settings.gradient_rest,
            "rights": {matrix.index: matrix.right for matrix in self._matrices},
            "rests": {matrix.index: matrix.rest for matrix in self._matrices},
        }

    def _restore(self, state: dict[str, Any]) -> None:
        """What was late may be kept from now on: all ranks have the same. What each has kept can't be late."""
        rests = state["rests"]
        if rests and self._is_late and state["gradient_rest"] == "feedback":
            raise ValueError(
                "every worker keeps a rest of its own gradients: go on with --gradient-rest feedback, or start a new "
                "run"
            )
        if rests.keys() - {matrix.index for matrix in self._matrices}:
            raise ValueError(
                "a rest is kept of gradients that travel in full at --matrix-rank "
                f"{self.settings.matrix_rank}: go on with a lower one, or start a new run"
            )
        super()._restore(state)
        for matrix in self._matrices:
            right = state["rights"].get(matrix.index, matrix.right)
            if right.shape == matrix.right.shape:  # else r was another until now
                matrix.right = right.to(matrix.rest)
            if matrix.index in rests:  # else it travelled in full until now
                matrix.rest.copy_(rests[matrix.index])

    def begin_at(self, samples: int) -> None:
        super().begin_at(samples)
        if self._matrices:
            self._rests.zero_()


def _norm(tensors: Sequence[torch.Tensor]) -> float:
    """Of all elements together."""
    return float(torch.linalg.vector_norm(torch.stack(torch._foreach_norm(list(tensors)))))
