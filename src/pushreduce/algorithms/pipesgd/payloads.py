"""Pipe-SGD's compressed payloads, which are not in the paper. Each slot of the pipeline has one.

Round k may use only what round k - K - 1 left behind, which had the same slot. That round has completed on all ranks,
whereas later ones may not have. Each slot therefore has its own low-rank bases. In the other formats it has its own
residual, because that is known only when the average is complete.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.components.averaged_gradients import Contributions, own_gradients
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.compression.compressors import compressor_for
from pushreduce.compression.matrices import as_gradient_of
from pushreduce.compression.projection import Projection
from pushreduce.compression.setting import Compression


class LowRankPayload:
    """One slot of the pipeline, with its own P and Q. Like `GradientPayload`, it packs all gradients into one payload.

    The `Contributions` can follow the factors in the same all-reduce. All slots share one `projection`.
    """

    def __init__(self, algorithm: Algorithm, projection: Projection) -> None:
        self._algorithm = algorithm
        self._parameters = algorithm.parameters.parameters
        self._projection = projection
        self._finite = algorithm.new_finite_check()
        self.contributions = Contributions(self._parameters, algorithm.optimizer)
        self.num_elements = self._projection.num_elements + self.contributions.num_elements
        self.bases = projection.first_bases
        """This slot's low-rank bases. See `Projection`."""

    def write(self, num_samples: float, payload: torch.Tensor, contributions: torch.Tensor) -> None:
        """Writes this rank's payload, multiplied by b. See `GradientPayload.write`, also for the errors."""
        message = payload[: self._projection.num_elements]
        if num_samples > 0:
            self._projection.write(own_gradients(self._parameters, num_samples), self.bases, message)
            message.mul_(num_samples)
        else:
            message.zero_()
        own = torch.tensor(self.contributions.own(num_samples), dtype=payload.dtype, device="cpu")
        contributions.copy_(own)
        if not self._algorithm.updater.tolerates_non_finite:
            self._algorithm.check_finite(self._finite, [message])

    def read(self, num_samples: int, payload: torch.Tensor, reduced: torch.Tensor) -> None:
        """Decompresses the mean of all ranks' payloads into `.grad`. See `GradientPayload.read`."""
        message = payload[: self._projection.num_elements]
        means = dict(self._projection.read(message.div_(reduced[-1]), self.bases))
        gradients = [as_gradient_of(parameter, means[i]) for i, parameter in enumerate(self._parameters)]
        self.contributions.place(gradients, reduced, num_samples)
        self.bases = self._projection.next_bases(message)


class ElementwisePayload:
    """One slot for 16-bit, quantised or top-k gradients. Its payload holds only the `Contributions`.

    The gradients have an all-reduce of their own. The slot stores their mean and the residual.
    """

    def __init__(self, algorithm: Algorithm, compression: Compression) -> None:
        self._algorithm = algorithm
        self._parameters = algorithm.parameters.parameters
        self._finite = algorithm.new_finite_check()
        self.contributions = Contributions(self._parameters, algorithm.optimizer)
        self.num_elements = self.contributions.num_elements
        self.compressor = compressor_for(
            algorithm.communicator, compression, dict(enumerate(self._parameters))
        )
        self._mean = self.compressor.new_mean()
        self.num_bytes = self.compressor.num_bytes

    def write(self, num_samples: float, payload: torch.Tensor, contributions: torch.Tensor) -> None:
        """Writes the `Contributions` and checks the gradients. See `GradientPayload.write`."""
        contributions.copy_(
            torch.tensor(self.contributions.own(num_samples), dtype=payload.dtype, device="cpu")
        )
        gradients = list(own_gradients(self._parameters, num_samples).values())
        if gradients and not self._algorithm.updater.tolerates_non_finite:
            self._algorithm.check_finite(self._finite, gradients)

    def average_async(self, num_samples: float, name: str, counters: Handle) -> Handle:
        """Starts averaging b g. The handle that it returns also covers `counters`."""
        gradients = own_gradients(self._parameters, num_samples)
        handle = self.compressor.average_async(gradients, name, out=self._mean, weight=num_samples)
        return CombinedHandle([counters, handle], handle.wait)

    def read(self, num_samples: int, payload: torch.Tensor, reduced: torch.Tensor) -> None:
        """Puts the mean over samples in `.grad`. See `GradientPayload.read`."""
        means = self.compressor.views(self._mean)
        is_present = reduced.tolist()
        # A block of a format can span parameters, so even one without any gradient may have a mean, which is not used.
        self.compressor.feedback.add({i: mean for i, mean in means.items() if not is_present[i]})
        self._mean.div_(reduced[-1])
        gradients = [means[i].to(parameter.dtype) for i, parameter in enumerate(self._parameters)]
        self.contributions.place(gradients, reduced, num_samples)


def merged_residuals(states: Sequence[Mapping[str, Any]]) -> dict[int, torch.Tensor]:
    """Returns the sum of the residuals in the saved states of `ElementwisePayload`s, in the units of a gradient."""
    return {
        index: torch.stack([saved["rests"][index] / (saved["weight"] or 1.0) for saved in states]).sum(dim=0)
        for index in states[0]["rests"]
    }
