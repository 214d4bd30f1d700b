"""The mean of gradients over samples: who has one, how much it weighs, and whose learning rates hold.

Owns what ranks tell each other with their gradients (`Contributions`), and one way of sending both: all at once, in one
payload. So do the ranks of a host (`host_worker.py`), and the synchronous rounds of SGP's hybrid schedule. SGD-AR sends
every gradient as soon as `backward()` has it, and tells the same beside them (`allreduce/algorithm.py`).
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.components.learning_rate_check import LearningRateCheck
from pushreduce.communication.interface.communicator import Handle


def dense_gradient(parameter: nn.Parameter) -> torch.Tensor:
    """Its gradient, which must be there. A sparse one becomes dense in `.grad`: ranks have different rows of it."""
    gradient = parameter.grad
    assert gradient is not None
    if gradient.is_sparse:
        warnings.warn(
            "sparse gradients are averaged as dense ones: sparse=False saves the conversion", stacklevel=2
        )
        parameter.grad = gradient = gradient.to_dense()
    return gradient


class Contributions:
    """What a rank tells of its gradients: b times [whether each parameter has one, the learning rates, 1].

    So the sum of several ranks', or their mean, has all that the mean over samples needs: sum_i b_i g_i / sum_i b_i.

    Args:
        parameters: that are trained.
        optimizer: whose learning rates a rank without samples takes from the others.
        rate_watch: told of the rates; None: others do that.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        optimizer: torch.optim.Optimizer,
        rate_watch: LearningRateCheck | None = None,
    ) -> None:
        self._parameters, self._optimizer, self._learning_rate_check = parameters, optimizer, rate_watch
        self._num_rounds = 0

    @property
    def num_elements(self) -> int:
        return len(self._parameters) + len(self._optimizer.param_groups) + 1

    def own(self, num_samples: int) -> list[float]:
        """This rank's part, [num_elements], the number of samples last; with 0 samples its gradients do not count."""
        present = [float(parameter.grad is not None) for parameter in self._parameters]
        rates = [float(group["lr"]) for group in self._optimizer.param_groups]
        return [num_samples * value for value in (*present, *rates, 1.0)]

    def place(self, gradients: Sequence[torch.Tensor | None], told: torch.Tensor, num_samples: int) -> None:
        """Leaves the mean gradients in `.grad`; a rank without samples takes the others' rates as well.

        Where no rank had a gradient it is None, since optimizers treat None (no update) and zero (momentum, weight
        decay) differently.

        Args:
            gradients: the mean over samples, one a parameter.
            told: the sum or the mean of all ranks' `own` [num_elements].
            num_samples: b of this rank.
        """
        *rest, samples = told.tolist()
        num_parameters = len(self._parameters)
        for parameter, gradient, is_present in zip(
            self._parameters, gradients, rest[:num_parameters], strict=True
        ):
            parameter.grad = gradient if is_present > 0 else None
        if num_samples > 0 and self._learning_rate_check is not None:
            own = [group["lr"] for group in self._optimizer.param_groups]
            means = [total / samples for total in rest[num_parameters:]]
            self._num_rounds += 1
            self._learning_rate_check.look(sum(own), sum(means), self._num_rounds)
        if num_samples == 0 and samples > 0:  # its own schedule stands still
            tolerance = 4 * torch.finfo(told.dtype).eps  # the mean of equal rates may differ in the last bits
            for group, total in zip(self._optimizer.param_groups, rest[num_parameters:], strict=True):
                if not math.isclose(group["lr"], total / samples, rel_tol=tolerance):
                    group["lr"] = total / samples

    @contextmanager
    def at_mean_rates(self, told: torch.Tensor) -> Iterator[None]:
        """Inside it all ranks have the mean of their learning rates, the same to the last bit; then their own again.

        Args:
            told: the sum or the mean of all ranks' `own`, of which some had samples.
        """
        *rest, samples = told.tolist()
        groups = self._optimizer.param_groups
        own = [group["lr"] for group in groups]
        for group, total in zip(groups, rest[len(self._parameters) :], strict=True):
            group["lr"] = total / samples
        try:
            yield
        finally:
            for group, rate in zip(groups, own, strict=True):
                group["lr"] = rate

    def withdraw(self) -> None:
        """Clears `.grad` on a rank without samples: what others contributed is not its own to add to, or to send."""
        for parameter in self._parameters:
            parameter.grad = None


class GradientPayload:
    """All gradients of an algorithm as one payload [num_elements]: b g, and the `Contributions` behind it."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm, self._parameters = algorithm, algorithm.parameters
        self._finite = algorithm.new_finite_check()
        self.contributions = Contributions(self._parameters.parameters, algorithm.optimizer)
        self.num_elements = self._parameters.num_elements + self.contributions.num_elements

    def new(self) -> torch.Tensor:
        """An uninitialised payload."""
        return self._parameters.new_payload(self.contributions.num_elements)

    def write(self, num_samples: int, payload: torch.Tensor) -> None:
        """Writes this rank's part; with 0 samples its gradients do not count. Gradients may alias `payload`.

        Raises:
            FloatingPointError: they are not finite, and not to be left out; on accelerators one step late.
        """
        flat = self._parameters
        for parameter, part in zip(flat.parameters, self._parts(payload), strict=True):
            if num_samples > 0 and parameter.grad is not None:
                torch.mul(dense_gradient(parameter).to(flat.payload_dtype), num_samples, out=part)
            else:
                part.zero_()
        payload[flat.num_elements :] = torch.tensor(
            self.contributions.own(num_samples), dtype=flat.payload_dtype
        )
        if not self._algorithm.updater.tolerates_non_finite:
            self._algorithm.check_finite(self._finite, [payload])

    def read(self, num_samples: int, payload: torch.Tensor) -> None:
        """Leaves the mean over samples in `.grad`, as views of `payload`; see `Contributions.place`.

        Args:
            num_samples: b of this rank.
            payload: the sum or the mean of all ranks' payloads; overwritten.
        """
        told = payload[self._parameters.num_elements :]
        samples = told[-1]
        means = [
            part.div_(samples).to(parameter.dtype)
            for parameter, part in zip(self._parameters.parameters, self._parts(payload), strict=True)
        ]
        self.contributions.place(means, told, num_samples)

    def _parts(self, payload: torch.Tensor) -> Iterator[torch.Tensor]:
        """The place of every parameter's gradient, in the order of memory that the parameter has (channels_last)."""
        offset = payload.storage_offset()
        for parameter in self._parameters.parameters:
            yield payload.as_strided(parameter.size(), parameter.stride(), offset)
            offset += parameter.numel()


class AveragedGradients:
    """The averages of one algorithm's gradients in rounds that all ranks take together.

    Args:
        algorithm: whose gradients and ranks.
        name: of the averages.
    """

    def __init__(self, algorithm: Algorithm, name: str) -> None:
        self._payload, self._communicator, self._name = (
            GradientPayload(algorithm),
            algorithm.communicator,
            name,
        )

    def start(self, num_samples: int) -> Handle:
        """With 0 samples this rank's gradients do not count. FloatingPointError: they are not finite. Collective."""
        own = self._payload.new()
        self._payload.write(num_samples, own)
        return self._communicator.average_async(own, self._name)

    def apply(self, num_samples: int, handle: Handle) -> None:
        """The mean in place of the own gradients; see `GradientPayload.read`."""
        self._payload.read(num_samples, handle.wait())

    def withdraw(self) -> None:
        """See `Contributions.withdraw`."""
        self._payload.contributions.withdraw()
