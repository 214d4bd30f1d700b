"""Averages gradients over samples when ranks may have different batch sizes, missing gradients or no data at all.

`Contributions` is the metadata that ranks send with their gradients. `GradientPayload` packs both into one message,
which the ranks of a host (`host_worker.py`) and the synchronous rounds of SGP's hybrid schedule use. SGD-AR instead
sends each gradient as soon as `backward()` has computed it, and the metadata separately (`allreduce/algorithm.py`).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.local_update import rate_of
from pushreduce.algorithms.components.control_counters import CountedMessage
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.handles import Handle
from pushreduce.compression.error_feedback import views_of
from pushreduce.compression.gradient_sender import dense_gradient


def own_gradients(parameters: Sequence[nn.Parameter], num_samples: float) -> dict[int, torch.Tensor]:
    """Returns the dense gradients that exist, by index. With 0 samples, none count."""
    if num_samples == 0:
        return {}
    return {
        index: dense_gradient(parameter)
        for index, parameter in enumerate(parameters)
        if parameter.grad is not None
    }


class Contributions:
    """The metadata of a rank's gradients: its batch size b times [a presence flag per parameter, the learning rates,
    1].

    The sum or mean of this vector over the ranks supplies the weights of the mean over samples, sum_i b_i g_i / sum_i
    b_i.

    Args:
        parameters: the trained parameters.
        optimizer: the optimizer. On a rank without samples, its learning rates are set to those of the other ranks.
        learning_rate_check: the check that compares the ranks' learning rates, or None if they are compared elsewhere.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        optimizer: torch.optim.Optimizer,
        learning_rate_check: LearningRateCheck | None = None,
    ) -> None:
        self._parameters = parameters
        self._optimizer = optimizer
        self._learning_rate_check = learning_rate_check
        self._num_rounds = 0

    @property
    def num_elements(self) -> int:
        return len(self._parameters) + len(self._optimizer.param_groups) + 1

    def own(self, num_samples: float) -> list[float]:
        """Returns this rank's vector [num_elements], which ends with b. With b = 0, its gradients do not count."""
        present = [float(parameter.grad is not None) for parameter in self._parameters]
        learning_rates = [rate_of(group) for group in self._optimizer.param_groups]
        return [num_samples * value for value in (*present, *learning_rates, 1.0)]

    def place(
        self, gradients: Sequence[torch.Tensor | None], reduced: torch.Tensor, num_samples: int
    ) -> None:
        """Puts the mean gradients in `.grad`. A rank without samples also adopts the other ranks' learning rates.

        A parameter for which no rank had a gradient gets None, because optimizers treat None (no update) and zero
        (momentum, weight decay) differently.

        Args:
            gradients: the mean over samples, one tensor per parameter.
            reduced: the sum or the mean of all ranks' `own` [num_elements].
            num_samples: this rank's b.
        """
        *totals, samples = reduced.tolist()
        num_parameters = len(self._parameters)
        for parameter, gradient, is_present in zip(
            self._parameters, gradients, totals[:num_parameters], strict=True
        ):
            parameter.grad = gradient if is_present > 0 else None
        if num_samples > 0 and self._learning_rate_check is not None:
            own = [rate_of(group) for group in self._optimizer.param_groups]
            means = [total / samples for total in totals[num_parameters:]]
            self._num_rounds += 1
            self._learning_rate_check.look(sum(own), sum(means), self._num_rounds)
        if num_samples == 0 and samples > 0:  # This rank's own schedule is not advancing.
            # The mean of equal learning rates may differ from them in the last bits.
            tolerance = 4 * torch.finfo(reduced.dtype).eps
            for group, total in zip(self._optimizer.param_groups, totals[num_parameters:], strict=True):
                if not math.isclose(rate_of(group), total / samples, rel_tol=tolerance):
                    group["lr"] = total / samples

    @contextmanager
    def at_mean_rates(self, reduced: torch.Tensor) -> Iterator[None]:
        """Temporarily sets the learning rates to their mean over the ranks, which is bitwise identical on all ranks.

        Args:
            reduced: the sum or the mean of all ranks' `own`. At least one rank must have had samples.
        """
        *totals, samples = reduced.tolist()
        groups = self._optimizer.param_groups
        own = [group["lr"] for group in groups]
        for group, total in zip(groups, totals[len(self._parameters) :], strict=True):
            group["lr"] = total / samples
        try:
            yield
        finally:
            for group, learning_rate in zip(groups, own, strict=True):
                group["lr"] = learning_rate

    def withdraw(self) -> None:
        """Clears `.grad` on a rank without samples, so that it neither accumulates onto nor sends the others' mean."""
        for parameter in self._parameters:
            parameter.grad = None


class GradientPayload:
    """Packs all gradients of an algorithm into one payload [num_elements]: b g, followed by the `Contributions`."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm = algorithm
        self._parameters = algorithm.parameters
        self._finite = algorithm.new_finite_check()
        self.contributions = Contributions(self._parameters.parameters, algorithm.optimizer)
        self.num_elements = self._parameters.num_elements + self.contributions.num_elements

    def new(self) -> torch.Tensor:
        """Returns an uninitialised payload."""
        return self._parameters.new_payload(self.contributions.num_elements)

    def write(self, num_samples: float, payload: torch.Tensor, contributions: torch.Tensor) -> None:
        """Writes this rank's payload. With 0 samples, its gradients do not count. The gradients may alias `payload`.

        Args:
            contributions: CPU memory for the `Contributions`, which may be the end of `payload`.

        Raises:
            FloatingPointError: if the gradients are not finite and may not be skipped. On accelerators it is raised one
                step later.
        """
        flat = self._parameters
        for parameter, part in zip(flat.parameters, self._parts(payload), strict=True):
            if num_samples > 0 and parameter.grad is not None:
                torch.mul(dense_gradient(parameter).to(flat.payload_dtype), num_samples, out=part)
            else:
                part.zero_()
        own = torch.tensor(self.contributions.own(num_samples), dtype=flat.payload_dtype, device="cpu")
        contributions.copy_(own)
        if not self._algorithm.updater.tolerates_non_finite:
            self._algorithm.check_finite(self._finite, [payload[: flat.num_elements]])

    def read(self, num_samples: int, payload: torch.Tensor, reduced: torch.Tensor) -> None:
        """Puts the mean over samples in `.grad`, as views of `payload`. See `Contributions.place`.

        Args:
            num_samples: this rank's b.
            payload: the sum or the mean of all ranks' payloads. It is overwritten.
            reduced: the sum or the mean of their `Contributions`.
        """
        samples = reduced[-1]
        # The divisor is 1 if the ranks count steps instead of samples, which saves a pass over memory.
        if samples.device.type != "cpu" or samples != 1:
            payload[: self._parameters.num_elements].div_(samples)
        means = [
            part.to(parameter.dtype)
            for parameter, part in zip(self._parameters.parameters, self._parts(payload), strict=True)
        ]
        self.contributions.place(means, reduced, num_samples)

    def _parts(self, payload: torch.Tensor) -> list[torch.Tensor]:
        """Returns a view of `payload` for each gradient, in its parameter's memory format (such as channels_last)."""
        return views_of(payload, self._parameters.parameters)


class AveragedGradients:
    """Averages one algorithm's gradients in synchronous rounds.

    Args:
        algorithm: the algorithm that supplies the gradients and the communicator.
        name: the name of the all-reduces.
    """

    def __init__(self, algorithm: Algorithm, name: str) -> None:
        self._payload = GradientPayload(algorithm)
        self._communicator = algorithm.communicator
        self._name = name
        self._message: CountedMessage | None = None

    def start(self, num_samples: int) -> Handle:
        """Starts the collective all-reduce of the gradients. See `GradientPayload.write`."""
        self._message = message = CountedMessage(
            self._payload.new(), self._payload.contributions.num_elements
        )
        self._payload.write(num_samples, message.values, message.counters)
        return message.start(self._communicator, self._name)

    def apply(self, num_samples: int, handle: Handle) -> None:
        """Replaces this rank's gradients by the mean. See `GradientPayload.read`."""
        message = self._message
        self._message = None
        assert message is not None, "start() must come first"
        handle.wait()
        self._payload.read(num_samples, message.mean_values, message.mean_counters)

    def withdraw(self) -> None:
        """Clears `.grad` on a rank without samples. See `Contributions.withdraw`."""
        self._payload.contributions.withdraw()
