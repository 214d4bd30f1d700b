"""The messages of Pipe-SGD with a forecast, whose error feedback is gradual.

Ordinary error feedback adds the whole residual to the next message. With few bits, the messages then swing back and
forth. Their sum is right, but their squares enlarge Adam's second moment, and so shorten its steps. Here a message gets
only the share c of the residual e. That still conserves the sum, and needs no access to the optimizer's state:

    message <- w g + c u e          e <- (1 - c) e                  when it is sent
                                    e <- e + error / (mean of w)    when its mean has arrived

w is the weight of the rank's gradient, and u the mean of all ranks' weights that it expects.

A rank without a gradient still rounds its part of the mean, so it must return its residual too. It subtracts its
message only on arrival, because a round in which no rank has a gradient is dropped.
"""

from __future__ import annotations

import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.components.averaged_gradients import Contributions, own_gradients
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.handles import CombinedHandle, Handle
from pushreduce.communication.interface.staging import Staging
from pushreduce.compression.error_feedback import ErrorFeedback, views_of
from pushreduce.compression.formats import format_named
from pushreduce.compression.setting import Compression

_RETURNED_SHARE = 0.25
"""c, the share of the residual that each message gets.

A smaller share delays the rounded part of a gradient by too many steps.
"""


class Rounding:
    """The format and the residual, which the slots share."""

    def __init__(self, algorithm: Algorithm, compression: Compression) -> None:
        self.format = format_named(compression.name)
        self.residual = algorithm.parameters.new_payload().zero_()
        self.mean_weight = 0.0
        """The mean of the ranks' weights w in the last round that was applied."""
        parameters = algorithm.parameters.parameters
        views = views_of(self.residual, parameters)
        self.feedback = ErrorFeedback(dict(enumerate(parameters)), dict(enumerate(views)))


class ForecastPayload:
    """One slot of the pipeline, with the methods of `ElementwisePayload`. No kernel is launched per parameter.

    The vector `message` holds in turn the weighted gradient, the errors of rounding it, and the mean. It
    is free from the update with that mean until the next `write`. A CPU decodes slowly, so it has a second vector, into
    which a compressed mean is decoded in the background.
    """

    def __init__(self, algorithm: Algorithm, rounding: Rounding | None) -> None:
        self._algorithm = algorithm
        self._parameters = algorithm.parameters.parameters
        self._rounding = rounding
        self._finite = algorithm.new_finite_check()
        self.contributions = Contributions(self._parameters, algorithm.optimizer)
        self.num_elements = self.contributions.num_elements
        self.message = message = algorithm.parameters.new_payload()
        self._parts = views_of(message, self._parameters)
        self._mean = torch.empty_like(message) if rounding and message.is_cpu else message
        self._mean_parts = views_of(self._mean, self._parameters)
        self._deferred = DeferredMean()
        self._sent_while_idle: torch.Tensor | None = None
        """A copy of the message in host memory, if this rank had no gradient."""
        self._staging = Staging(message.device, len(message))
        self.num_bytes = rounding.format.num_bytes(len(message)) if rounding else message.nbytes

    @torch.no_grad()
    def write(self, weight: float, payload: torch.Tensor, contributions: torch.Tensor) -> None:
        self.end_round()  # The slot's last update may have raised.
        own = self.contributions.own(weight)
        contributions.copy_(torch.tensor(own, dtype=payload.dtype, device="cpu"))
        gradients = own_gradients(self._parameters, weight)
        if len(gradients) < len(self._parameters):
            self.message.zero_()
        if gradients:
            torch_private.foreach_copy_([self._parts[index] for index in gradients], list(gradients.values()))
        if not self._algorithm.updater.tolerates_non_finite:
            self._algorithm.check_finite(self._finite, [self.message])
        if self._rounding and weight:
            self._add_residual(self._rounding, weight)
        elif self._rounding:
            share = _RETURNED_SHARE * self._rounding.mean_weight
            torch.mul(self._rounding.residual, share, out=self.message)
            self._sent_while_idle = self._staging.empty(len(self.message), self.message.dtype)
            self._sent_while_idle.copy_(self.message, non_blocking=self.message.is_cuda)
        elif weight not in (0, 1):
            self.message.mul_(weight)

    def _add_residual(self, rounding: Rounding, weight: float) -> None:
        """Weighs the gradient in `message`, and moves a share of the residual into it."""
        expected = weight / (self._algorithm.relative_batch_size or 1.0)
        for message, residual in in_cpu_pieces(self.message, rounding.residual):
            if weight != 1:
                message.mul_(weight)
            message.add_(residual, alpha=_RETURNED_SHARE * expected)
            residual.mul_(1 - _RETURNED_SHARE)

    def average_async(self, weight: float, name: str, counters: Handle) -> Handle:
        ranks = self._algorithm.communicator
        if self._rounding is None:
            handle = ranks.average_async(self.message, name, out=self.message)
        elif self._mean is self.message:
            handle = ranks.average_deferred_async(self.message, name, self._rounding.format, self._deferred)
        else:
            handle = ranks.average_compressed_async(self.message, name, self._rounding.format, out=self._mean)
        return CombinedHandle([counters, handle], handle.wait)

    def read(self, num_samples: int, payload: torch.Tensor, reduced: torch.Tensor) -> None:
        *presences, mean_weight = reduced.tolist()
        if self._rounding:
            self._keep_errors(self._rounding, mean_weight)
            self._deferred.write()
        if mean_weight != 1:
            self._mean.div_(mean_weight)
        if self._rounding:
            unused = {index: part for index, part in enumerate(self._mean_parts) if not presences[index]}
            self._rounding.feedback.add(unused)
        by_dtype = {self._mean.dtype: self._mean_parts}
        for dtype in {parameter.dtype for parameter in self._parameters} - by_dtype.keys():
            by_dtype[dtype] = views_of(self._mean.to(dtype), self._parameters)
        gradients = [by_dtype[parameter.dtype][index] for index, parameter in enumerate(self._parameters)]
        self.contributions.place(gradients, reduced, num_samples)

    def end_round(self) -> None:
        """Frees the host memory of a round that has been applied or dropped."""
        self._deferred.discard()
        self._sent_while_idle = None

    def _keep_errors(self, rounding: Rounding, mean_weight: float) -> None:
        """Adds the errors that the average has left in `message` to the residual."""
        if self._sent_while_idle is not None:
            for errors, sent in self._staging.pieces(self.message, self._sent_while_idle):
                errors.sub_(sent)
        rounding.mean_weight = mean_weight
        rounding.residual.add_(self.message, alpha=1 / mean_weight)
