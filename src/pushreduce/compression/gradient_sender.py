"""Hands the gradients in `.grad` to `GradientBuckets`, one bucket at a time, as soon as `backward()` has filled it.

`.grad` itself is never in flight, so a rank still has its own gradient afterwards, and it can send a bucket again.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence, Set
from functools import partial
from typing import Any, Protocol

import torch
from torch import nn

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import Handle
from pushreduce.compression.bucket_layout import split_into_buckets
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.setting import Compression

_MAX_CHANGED_ROUNDS = 2
_NUM_SAMPLED_ELEMENTS = 1024


class Traffic(Protocol):
    """The running totals of a rank's messages."""

    bytes_sent: int
    messages: int


def dense_gradient(parameter: nn.Parameter) -> torch.Tensor:
    """Returns a parameter's gradient, which must exist. A sparse one is made dense, as ranks have different rows."""
    gradient = parameter.grad
    assert gradient is not None
    if gradient.is_sparse:
        warnings.warn(
            "sparse gradients are averaged as dense ones: sparse=False saves the conversion", stacklevel=2
        )
        parameter.grad = gradient = gradient.to_dense()
    return gradient


def buckets_for(
    communicator: Averaging,
    parameters: Sequence[nn.Parameter],
    compression: Compression,
    *,
    overlaps: bool = True,
    **keywords: Any,
) -> tuple[GradientBuckets, list[list[int]]]:
    """Returns prepared buckets, and the parameter indices of each. It is collective, because "auto" times the link.

    Args:
        overlaps: see `layout_of`.
        keywords: see `GradientBuckets`.
    """
    new_buckets = partial(GradientBuckets, communicator, parameters, compression, **keywords)
    large = set(new_buckets().large_among(range(len(parameters))))
    # The other formats keep the buckets by which stored runs have rounded.
    tapers = compression.is_auto or compression.is_factored
    layout = layout_of(parameters, large, overlaps=overlaps, tapers=tapers)
    buckets = new_buckets(layout=layout)
    buckets.prepare()
    return buckets, layout


def layout_of(
    parameters: Sequence[nn.Parameter], large: Set[int], *, overlaps: bool, tapers: bool
) -> list[list[int]]:
    """Returns the parameter indices of each bucket.

    Args:
        large: the parameters that the format compresses. The others would only hold back their buckets.
        overlaps: whether to split the gradients of one kind into several buckets, which costs round trips.
        tapers: see `split_into_buckets`.
    """
    groups: dict[tuple[torch.dtype, bool], list[int]] = {}
    for index, parameter in enumerate(parameters):
        groups.setdefault((parameter.dtype, index in large), []).append(index)
    if not overlaps:
        return list(groups.values())
    sizes = [parameter.nbytes for parameter in parameters]
    return [
        indices for group in groups.values() for indices in split_into_buckets(sizes, group, tapers=tapers)
    ]


class _Bucket:
    """Some parameters of one dtype, and what is known of their gradients in the present round."""

    def __init__(self, parameters: Sequence[nn.Parameter], indices: Sequence[int]) -> None:
        self.parameters = {index: parameters[index] for index in indices}
        self._layout = self._present_layout()
        self.num_ready = 0
        self.num_changed_rounds = 0
        """The number of consecutive rounds in which a gradient changed after it had been sent."""
        self.is_sent = False
        self.is_final = False
        """Whether the sent gradients are known to be final, so that a later change of their values is no mistake."""
        self._sent: list[tuple[torch.Tensor | None, int]] = []
        self._sent_sample = _sample_of(None)

    def fits(self) -> bool:
        """Returns whether the parameters still have their first shapes, dtype and device."""
        return self._present_layout() == self._layout

    def take_gradients(self) -> dict[int, torch.Tensor | None]:
        """Returns the gradients to send, and remembers them for `changed`."""
        gradients = {
            index: None if parameter.grad is None else dense_gradient(parameter)
            for index, parameter in self.parameters.items()
        }
        self.is_sent = True
        self._sent = [(gradient, torch_private.version_of(gradient)) for gradient in gradients.values()]
        self._sent_sample = _sample_of(self._sent[0][0])
        return gradients

    def changed(self) -> nn.Parameter | None:
        """Returns a parameter whose gradient is no longer the one that has been sent, or None."""
        parameters = list(self.parameters.values())
        for parameter, (gradient, version) in zip(parameters, self._sent, strict=True):
            is_written = not self.is_final and torch_private.version_of(gradient) != version
            if parameter.grad is not gradient or is_written:
                return parameter
        is_same = self.is_final or torch.equal(_sample_of(parameters[0].grad), self._sent_sample)
        return None if is_same else parameters[0]

    def end_round(self) -> None:
        self.num_ready = 0
        self.is_sent = self.is_final = False
        self._sent = []

    def _present_layout(self) -> list[object]:
        return [
            (parameter.shape, parameter.dtype, parameter.device) for parameter in self.parameters.values()
        ]


class GradientSender:
    """Sends the buckets of one rank. In a round with gradients, every rank sends every bucket once, in any order.

    Args:
        layout: the result of `layout_of`.
        stats: counts the messages and their bytes.
    """

    def __init__(
        self,
        buckets: GradientBuckets,
        parameters: Sequence[nn.Parameter],
        layout: Sequence[Sequence[int]],
        stats: Traffic,
    ) -> None:
        self._buckets = buckets
        self._stats = stats
        self._counted_bytes = self._counted_messages = 0
        self._layout = [_Bucket(parameters, indices) for indices in layout]
        self._bucket_of = {index: bucket for bucket in self._layout for index in bucket.parameters}
        self.ready: set[int] = set()
        """The indices of the parameters whose gradients have been added in this round."""

    def fit(self) -> bool:
        """Returns whether all parameters still have their first shapes, dtypes and device."""
        return all(bucket.fits() for bucket in self._layout)

    def add(self, index: int, weight: float) -> None:
        """Notes that a parameter's gradient is ready, and sends `weight` times its bucket if that is now full."""
        bucket = self._bucket_of[index]
        bucket.is_final = False
        if index in self.ready:
            return
        self.ready.add(index)
        bucket.num_ready += 1
        is_full = bucket.num_ready == len(bucket.parameters)
        # A layer that several re-entrant checkpoints share would make its bucket go twice in every round.
        is_reliable = bucket.num_changed_rounds < _MAX_CHANGED_ROUNDS
        if is_full and is_reliable and not bucket.is_sent and bucket.fits():
            self._send(bucket.take_gradients(), weight)

    def allow_scaling(self) -> None:
        """Lets the caller multiply the gradients by the weight with which they have been sent."""
        for bucket in self._layout:
            bucket.is_final = bucket.is_sent and bucket.changed() is None

    def send_remaining(self, weight: float) -> None:
        """Sends `weight` times the buckets that are not in flight yet, with zeros for missing gradients."""
        for bucket in self._layout:
            if not bucket.is_sent:
                self._send(bucket.take_gradients(), weight)

    def changed(self) -> nn.Parameter | None:
        """Returns a parameter whose gradient has changed since it was sent, or None. Call it once per round."""
        found = None
        for bucket in self._layout:
            if not bucket.is_sent:
                continue
            if (parameter := bucket.changed()) is None:
                bucket.num_changed_rounds = 0
            else:
                bucket.num_changed_rounds += 1
                found = parameter
        return found

    def receive(self, wait: Callable[[Handle], torch.Tensor]) -> list[torch.Tensor]:
        """Ends the round, and returns each parameter's mean. The buckets that have not been sent count as zeros."""
        for bucket in self._layout:
            if not bucket.is_sent:
                self._send(dict.fromkeys(bucket.parameters), 1.0)
        self.forget_ready()
        means = self._buckets.wait(wait)
        self._count()
        return [means[index] for index in range(len(means))]

    def forget_ready(self) -> None:
        """Ends a round in which no bucket has been sent."""
        self.ready.clear()
        for bucket in self._layout:
            bucket.end_round()

    def _send(self, gradients: dict[int, torch.Tensor | None], weight: float) -> None:
        self._buckets.send(gradients, weight)
        self._count()

    def _count(self) -> None:
        """Adds what the buckets have sent since the last call to `stats`, which may hold earlier totals."""
        buckets = self._buckets
        self._stats.bytes_sent += buckets.bytes_sent - self._counted_bytes
        self._stats.messages += buckets.num_messages - self._counted_messages
        self._counted_bytes = buckets.bytes_sent
        self._counted_messages = buckets.num_messages


def _sample_of(gradient: torch.Tensor | None) -> torch.Tensor:
    """Returns a few elements, because `GradScaler.unscale_` changes no version. A GPU's are not worth a wait."""
    if (
        gradient is None
        or gradient.device.type != "cpu"
        or not torch.ops.aten.is_non_overlapping_and_dense(gradient)
    ):
        return torch.empty(0, dtype=torch.int64, device="cpu")
    first = gradient.detach().as_strided((min(gradient.numel(), _NUM_SAMPLED_ELEMENTS),), (1,))
    return first.to(torch.float64, copy=True).view(torch.int64)  # As bits, NaN equals itself.
