"""Averages gradients bucket by bucket, in any format. DDP's hook and all-reduce SGD both send theirs through it.

The caller says which gradients form a bucket, and sends each as soon as `backward()` has computed it. Residuals belong
to parameters, so they outlast a change of the buckets or of the format.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from operator import methodcaller
from typing import Any

import torch

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.compression.bit_chooser import BitChooser
from pushreduce.compression.bucket_messages import (
    CompressedMessage,
    ExactMessage,
    Gradients,
    Message,
    RoundedMessage,
    Wait,
)
from pushreduce.compression.compressors import Compressor, compressor_for, load_states, states_of
from pushreduce.compression.error_feedback import Tensors, in_pieces, shaped_like, views_of
from pushreduce.compression.factored_compressor import BLOCK_ELEMENTS, FactoredCompressor, suits_factors
from pushreduce.compression.formats import format_named
from pushreduce.compression.setting import SIXTEEN_BITS, Compression, compression_of_width
from pushreduce.compression.spikes import SpikeGuard

_LARGE = 0.1
"""The fraction of the mean parameter size from which a gradient is rounded in blocks.

The smaller ones, such as biases, are less than a tenth of the model together, and their scales may differ widely within
one block.
"""
_PLAIN_WAIT = methodcaller("wait")


class GradientBuckets:
    """The gradients of one rank. In a round, all ranks `send` the same buckets, and then `wait` for the means.

    Gradients that are too small for the format leave together, once the round has all of them.

    Args:
        parameters: the trained parameters. The caller may append further ones, alike on all ranks.
        compression: the format of the large gradients, or "auto".
        name: the prefix of the averages' names.
        seed: see `compressor_for`.
        has_residuals: whether what compression leaves out is added to the next gradient. Only 16 bits can do without.
        guards_spikes: whether 8 bits get a `SpikeGuard`, which the factored formats always have.
        layout: the indices in each bucket, if they are known. The state then has all its entries from the start.
    """

    def __init__(
        self,
        communicator: Averaging,
        parameters: Sequence[torch.Tensor],
        compression: Compression,
        *,
        name: str = "gradients",
        seed: int = 0,
        has_residuals: bool = True,
        guards_spikes: bool = False,
        layout: Iterable[Sequence[int]] = (),
    ) -> None:
        self._communicator = communicator
        self._parameters = parameters
        self._name = name
        self._seed = seed
        self._has_residuals = has_residuals
        self._guards_spikes = guards_spikes
        self._layout = [tuple(indices) for indices in layout]
        self.chooser: BitChooser | None = None
        if compression.is_auto:
            self.chooser = BitChooser(communicator, parameters, f"{name}.times", has_residuals=has_residuals)
        self.compression = Compression() if compression.is_auto else compression
        """The format of the next round."""
        self.bytes_sent = self.num_messages = 0
        self.compressed_indices: list[list[int]] = []
        """The parameter indices of each message of the last round that was compressed or rounded."""
        self._is_prepared = False
        self._messages: dict[tuple[int, ...], list[Message]] = {}
        """The messages that carry the large gradients of each bucket."""
        self._small_messages: dict[tuple[int, ...], Message] = {}
        self._loose_residuals: dict[int, torch.Tensor] = {}
        """The residuals that no compressor holds, in their parameters' shapes."""
        self._in_flight: list[Message] = []
        self._small: dict[int, torch.Tensor | None] = {}
        self._targets: dict[int, torch.Tensor] = {}
        """The places in the caller's buffers that take this round's means."""
        self._num_sent = 0

    @property
    def is_in_flight(self) -> bool:
        """Whether a round has begun."""
        return self._num_sent > 0

    def prepare(self) -> None:
        """Measures the link for "auto", and builds the messages of the layout. The first call is collective."""
        if self._is_prepared:
            return
        self._is_prepared = True
        if self.chooser is not None:
            self.chooser.begin(self._num_senders)
            self._follow(self.chooser)
        self.set_compression(self.compression)

    def send(self, gradients: Gradients, weight: float = 1.0, *, buffer: torch.Tensor | None = None) -> None:
        """Starts averaging `weight` times one bucket of dense gradients of one dtype, and returns at once.

        Args:
            buffer: a vector that holds these gradients one after the other, in their parameters' strides. It takes the
                means, and must not be used until then. Without it, the gradients may be changed at once.
        """
        has_missed_start = not self._is_prepared
        self.prepare()
        if self.chooser is not None:
            self.chooser.timer.is_round_whole &= not has_missed_start
            self.chooser.timer.begin_sending()
        with torch.inference_mode(False), torch.no_grad():
            self._send(gradients, weight, buffer)
        if self.chooser is not None:
            self.chooser.timer.end_sending()

    def wait(self, wait: Wait = _PLAIN_WAIT) -> dict[int, torch.Tensor]:
        """Ends the round, and returns the means, which are equal on all ranks. A non-finite one resets the residuals.

        Args:
            wait: waits for a handle, and returns its result.
        """
        if not self.is_in_flight:
            return {}
        with torch.inference_mode(False), torch.no_grad():
            means = self._receive(wait)
            if self.chooser is not None:
                self.chooser.end_round(wait)
                self._follow(self.chooser)
        return means

    def set_compression(self, compression: Compression) -> None:
        """Changes the format between two rounds, on all ranks. It keeps the residuals."""
        self._drop_messages(list(self._messages))
        self._small_messages = {}
        self.compression = compression
        for indices in self._layout:
            self._messages_of(indices)

    def large_among(self, indices: Iterable[int]) -> list[int]:
        """Returns those of the parameters whose gradients leave with their own bucket in the present format."""
        if self.compression.is_factored:
            return [index for index in indices if suits_factors(self._parameters[index].shape)]
        # Low-rank compression leaves small parameters uncompressed by itself, in the same message.
        if self.compression.is_none or self.compression.rank or self._only_rounds:
            return list(indices)
        mean_size = sum(parameter.numel() for parameter in self._parameters) / len(self._parameters)
        return [index for index in indices if self._parameters[index].numel() >= _LARGE * mean_size]

    def keep_in_residuals(self, means: Tensors) -> None:
        """Takes back means that no update will use. Zeros may not stay zero in a block with other values."""
        for compressor in self._compressors:
            own = {index: mean for index, mean in means.items() if index in compressor.feedback.residuals}
            compressor.take_back({index: mean.nan_to_num(0.0, 0.0, 0.0) for index, mean in own.items()})

    def reset_residuals(self) -> None:
        """Forgets what the compressors have left out, for a round whose means are discarded."""
        for compressor in self._compressors:
            compressor.feedback.reset()

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's live state. Its entry "rests" holds the residuals by parameter index."""
        state = states_of(self._compressors)
        return state | {"rests": state["rests"] | self._loose_residuals}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the state that any format has left. An empty one resets it."""
        saved = dict(state.get("rests", {}))
        compressors = self._compressors
        held = {index for compressor in compressors for index in compressor.feedback.residuals}
        load_states(compressors, {**state, "rests": {i: saved.pop(i) for i in held & saved.keys()}})
        self._loose_residuals = {}
        for index, residual in saved.items():
            parameter = self._parameters[index]
            dtype = torch.promote_types(parameter.dtype, torch.float32)
            self._loose_residuals[index] = shaped_like(parameter, residual).to(
                parameter.device, dtype, copy=True
            )

    # -- a round ---------------------------------------------------------------------------------------------------

    def _send(self, gradients: Gradients, weight: float, buffer: torch.Tensor | None) -> None:
        indices = tuple(gradients)
        messages = self._messages_of(indices)
        if buffer is not None:
            views = views_of(buffer, [self._parameters[index] for index in indices])
            gradients = dict(zip(indices, views, strict=True))
            self._targets.update(zip(indices, views, strict=True))
        if not self._loose_residuals.keys().isdisjoint(indices):
            gradients = self._with_loose_residuals(gradients, weight)
            buffer = None
            weight = 1.0
        large = {index for message in messages for index in message.indices}
        for index, gradient in gradients.items():
            if index not in large:
                self._small[index] = None if gradient is None else gradient * weight
        for message in messages:
            self._start(message, gradients, weight, buffer if len(message.indices) == len(indices) else None)
        self._num_sent += len(indices)
        if self._num_sent == len(self._parameters):
            self._send_small()

    def _with_loose_residuals(self, gradients: Gradients, weight: float) -> Gradients:
        """Returns the weighted gradients, with the residuals that another format has left for them."""
        return {
            index: None if gradient is None else gradient * weight + self._loose_residuals.pop(index, 0.0)
            for index, gradient in gradients.items()
        }

    def _send_small(self) -> None:
        by_dtype: dict[torch.dtype, list[int]] = {}
        for index in sorted(self._small):
            by_dtype.setdefault(self._parameters[index].dtype, []).append(index)
        for indices in map(tuple, by_dtype.values()):
            if indices not in self._small_messages:
                self._small_messages[indices] = self._new_small_message(indices)
            self._start(self._small_messages[indices], self._small, 1.0, None)
        self._small = {}

    def _start(
        self, message: Message, gradients: Gradients, weight: float, buffer: torch.Tensor | None
    ) -> None:
        message.start(gradients, weight, buffer)
        self._in_flight.append(message)
        self.bytes_sent += message.num_bytes
        self.num_messages += 1

    def _receive(self, wait: Wait) -> dict[int, torch.Tensor]:
        self._send_small()
        messages, targets = self._in_flight, self._targets
        self._in_flight, self._targets, self._num_sent = [], {}, 0
        means: dict[int, torch.Tensor] = {}
        sums = []
        compressors = self._compressors
        for message in messages:  # The work on one message overlaps the transfer of the later ones.
            mean = message.finish(wait)
            if compressors:
                sums.append(mean.sum(dtype=torch.float32))
            # `.data` gives each view a version counter of its own.
            own = {index: view.data for index, view in message.views(mean).items()}
            if moved := [i for i in own if i in targets and targets[i].data_ptr() != own[i].data_ptr()]:
                torch_private.foreach_copy_([targets[i] for i in moved], [own[i] for i in moved])
            means |= own
        if sums:  # One bucket's overflow makes the ranks skip all of them.
            is_finite = torch.stack(sums).isfinite().all()
            for compressor in compressors:
                compressor.feedback.reset_unless(is_finite)
        self.compressed_indices = [each.indices for each in messages if not isinstance(each, ExactMessage)]
        return means | targets

    # -- the messages of a format ----------------------------------------------------------------------------------

    def _follow(self, chooser: BitChooser) -> None:
        if (compression := compression_of_width(chooser.bits)) != self.compression:
            self.set_compression(compression)

    @property
    def _compressors(self) -> list[Compressor]:
        messages = (message for of_bucket in self._messages.values() for message in of_bucket)
        return [message.compressor for message in messages if isinstance(message, CompressedMessage)]

    @cached_property
    def _num_senders(self) -> int:
        """The number of ranks or hosts that send compressed messages. Its first use may be collective."""
        ranks = self._communicator
        if not ranks.sums_within_hosts:
            return ranks.size
        is_first = torch.tensor([float(ranks.local_rank == 0)], dtype=torch.float32, device="cpu")
        return round(ranks.size * float(ranks.average_async(is_first, f"{self._name}.hosts").wait()))

    def _messages_of(self, indices: tuple[int, ...]) -> list[Message]:
        if indices not in self._messages:
            self._drop_messages([bucket for bucket in self._messages if not set(bucket).isdisjoint(indices)])
            with torch.inference_mode(False), torch.no_grad():
                self._messages[indices] = self._new_messages(indices)
        return self._messages[indices]

    def _drop_messages(self, buckets: Sequence[tuple[int, ...]]) -> None:
        for message in [message for bucket in buckets for message in self._messages.pop(bucket)]:
            if isinstance(message, CompressedMessage):
                for index, residual in message.compressor.feedback.residuals.items():
                    self._loose_residuals[index] = shaped_like(self._parameters[index], residual)

    def _new_messages(self, indices: Sequence[int]) -> list[Message]:
        ranks = self._communicator
        compression = self.compression
        if not (large := {index: self._parameters[index] for index in self.large_among(indices)}):
            return []
        if compression.is_none:
            return [ExactMessage(ranks, self._name_of(large), large)]
        if self._only_rounds:
            return [RoundedMessage(ranks, self._name_of(large), large, format_named(compression.name))]
        if not compression.is_factored:
            compressor = compressor_for(ranks, compression, large, seed=self._seed)
            # The residuals of coarser formats hold many steps' gradients, which must not shrink.
            if self._guards_spikes and compression == compression_of_width(8):
                compressor.spikes = SpikeGuard(compressor.feedback, rounds_means=True)
            return [self._with_compressor(large, compressor)]
        bits = int(compression.bits_per_value)
        return [
            self._with_compressor(piece, FactoredCompressor(ranks, bits, piece, self._num_senders))
            for piece in in_pieces(large, self._num_senders * BLOCK_ELEMENTS)
        ]

    @property
    def _only_rounds(self) -> bool:
        """Whether the format has 16 bits and no residuals. Under "auto", it must take no more memory than float32."""
        return self.compression.name in SIXTEEN_BITS and (self.chooser is not None or not self._has_residuals)

    def _with_compressor(self, parameters: Tensors, compressor: Compressor) -> Message:
        loose = self._loose_residuals
        if own := {index: loose.pop(index) for index in compressor.feedback.residuals if index in loose}:
            compressor.load_state_dict({"rests": own})
        return CompressedMessage(self._communicator, self._name_of(parameters), parameters, compressor)

    def _new_small_message(self, indices: Sequence[int]) -> Message:
        parameters = {index: self._parameters[index] for index in indices}
        if not self.compression.is_factored:
            return ExactMessage(self._communicator, self._name_of(parameters), parameters)
        # Beside matrices in so few bits, float32 vectors would be a large part of the traffic.
        rounding = format_named("bfloat16")
        rounding.is_gathered = self._num_senders <= 2  # That saves a round trip.
        return RoundedMessage(self._communicator, self._name_of(parameters), parameters, rounding)

    def _name_of(self, parameters: Tensors) -> str:
        return f"{self._name}.{next(iter(parameters))}"
