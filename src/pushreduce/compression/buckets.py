"""Averages gradients bucket by bucket, in any format. DDP's hook and all-reduce SGD both send theirs through it.

The caller says which gradients form a bucket, and sends each as soon as `backward()` has computed it. Residuals belong
to parameters, so they outlast a change of the buckets or of the format.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import methodcaller
from typing import Any

import torch

from pushreduce import torch_private
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import Handle
from pushreduce.compression.bit_chooser import BitChooser
from pushreduce.compression.bucket_messages import (
    CompressedMessage,
    ExactMessage,
    FactoredMessage,
    FlatMessage,
    Gradients,
    HalfMessage,
    Message,
    RoundedMessage,
    Wait,
    due_part,
)
from pushreduce.compression.compressors import Compressor, compressor_for, load_states, states_of
from pushreduce.compression.error_feedback import Tensors, shaped_like, views_of
from pushreduce.compression.formats import format_named
from pushreduce.compression.setting import SIXTEEN_BITS, Compression, compression_of_width

_LARGE = 0.1
"""The fraction of the mean parameter size from which a gradient is rounded in blocks.

The smaller ones, such as biases, are less than a tenth of the model together, and their scales may differ widely within
one block.
"""
_PLAIN_WAIT = methodcaller("wait")


class GradientBuckets:
    """The gradients of one rank. In a round, all ranks `send` the same buckets, and then `wait` for the means.

    The widths of `compression_of_width` send each bucket as one message. In the other formats, the gradients that are
    too small to be compressed leave together, once the round has all of them.

    Args:
        parameters: the trained parameters. The caller may append further ones, alike on all ranks.
        compression: the format of the large gradients, or "auto".
        name: the prefix of the averages' names.
        seed: see `compressor_for`.
        has_residuals: whether what compression leaves out is added to the next gradient. Only 16 bits can do without.
        layout: the indices in each bucket, if they are known. The state then has all its entries from the start.
        control: carries the chooser's small messages, if those cannot keep an order with the calls of `communicator`.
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
        layout: Iterable[Sequence[int]] = (),
        control: Averaging | None = None,
    ) -> None:
        self._communicator = communicator
        self._parameters = parameters
        self._name = name
        self._seed = seed
        self._has_residuals = has_residuals
        self._is_factored = compression.is_auto or compression.width is not None
        """Whether the residuals come from the factored format. Those of others may hold many steps' gradients."""
        self._layout = [tuple(indices) for indices in layout]
        self.chooser: BitChooser | None = None
        if compression.is_auto:
            self.chooser = BitChooser(
                communicator,
                control or communicator,
                parameters,
                f"{name}.times",
                has_residuals=has_residuals,
            )
        self.compression = Compression() if compression.is_auto else compression
        """The format of the next bucket."""
        self.bytes_sent = self.num_messages = 0
        self.compressed_indices: list[list[int]] = []
        """The parameter indices of each message of the last round that was compressed or rounded."""
        self._num_prepared = -1
        self._messages: dict[tuple[int, ...], tuple[Compression, Message | None]] = {}
        """For each bucket, the format and the message of its large gradients."""
        self._small_messages: dict[tuple[int, ...], Message] = {}
        self._loose_residuals: dict[int, torch.Tensor] = {}
        """The residuals that no message holds, in their parameters' shapes."""
        self._returned: dict[int, torch.Tensor] = {}
        """What `send_again` has been given. Unlike a residual of the factored format, it is sent whole."""
        self._in_flight: dict[Message, bool] = {}
        """The messages of this round, each with whether it works in a buffer of the caller's."""
        self._small: dict[int, torch.Tensor | None] = {}
        self._targets: dict[int, torch.Tensor] = {}
        """The places in the caller's buffers to which `wait` must copy this round's means."""
        self._num_sent = 0

    @property
    def is_in_flight(self) -> bool:
        """Whether a round has begun."""
        return self._num_sent > 0

    def prepare(self) -> None:
        """Chooses the first width of "auto", and builds the messages of the layout. It is collective."""
        self._prepare(has_all_parameters=True)

    def prepare_in_round(self, *, has_all_parameters: bool = True) -> None:
        """Does what `prepare` has left out, for parameters that are new. The round is then not timed."""
        if self._num_prepared != len(self._parameters):
            self._prepare(has_all_parameters=has_all_parameters)
            if self.chooser is not None:
                self.chooser.timer.is_round_whole = False

    def _prepare(self, *, has_all_parameters: bool) -> None:
        self._num_prepared = len(self._parameters)
        if self.chooser is not None:
            self.chooser.begin(has_all_parameters=has_all_parameters)
            self.compression = compression_of_width(self.chooser.bits)
        self.set_compression(self.compression)

    def send(self, gradients: Gradients, weight: float = 1.0) -> None:
        """Starts averaging `weight` times one bucket of dense gradients of one dtype, which may be changed at once."""
        with self._sending():
            self._send(gradients, weight)

    def send_in_place(self, indices: tuple[int, ...], buffer: torch.Tensor) -> Handle | None:
        """Starts averaging one bucket in a vector that holds its gradients one after the other, in their strides.

        Returns:
            A handle that is done when the vector holds the mean, or None if the format gets that far only in `wait`.
        """
        with self._sending():
            message = self._message_of(indices)
            if not isinstance(message, FlatMessage):
                views = dict(
                    zip(indices, views_of(buffer, [self._parameters[i] for i in indices]), strict=True)
                )
                self._targets |= views
                self._send(views, 1.0)
                return None
            if not self._loose_residuals.keys().isdisjoint(indices):
                for index, view in message.views(buffer).items():
                    view.add_(self._take_carried(index, view))
            handle = message.start_in_place(buffer)
            self._count(message, is_in_place=True)
            self._num_sent += len(indices)
            return handle

    def wait(self, wait: Wait = _PLAIN_WAIT, *, is_idle: bool = False) -> dict[int, torch.Tensor]:
        """Ends the round, and returns the means, which are equal on all ranks. A non-finite one resets the residuals.

        The means for which `send_in_place` has returned a handle are left out.

        Args:
            wait: waits for a handle, and returns its result.
            is_idle: see `BitChooser.end_round`.
        """
        if not self.is_in_flight:
            return {}
        with torch.inference_mode(False), torch.no_grad():
            means = self._receive(wait)
            if self.chooser is not None:
                self.chooser.end_round(wait, is_idle=is_idle)
                self._follow(self.chooser)
        return means

    def set_compression(self, compression: Compression) -> None:
        """Changes the format between two rounds, on all ranks. It keeps the residuals."""
        self.compression = compression
        for indices in self._layout:
            self._message_of(indices)

    def large_among(self, indices: Iterable[int]) -> list[int]:
        """Returns those of the parameters whose gradients leave with their own bucket in the present format."""
        compression = self.compression
        # Low-rank compression leaves small parameters uncompressed by itself, in the same message.
        if compression.is_none or compression.width or compression.rank or self._only_rounds:
            return list(indices)
        mean_size = sum(parameter.numel() for parameter in self._parameters) / len(self._parameters)
        return [index for index in indices if self._parameters[index].numel() >= _LARGE * mean_size]

    def keep_discarded(self, means: Tensors) -> None:
        """Takes back the means of parameters that no rank has used. In some formats, zeros may not stay zero."""
        for compressor in self._compressors:
            own = {index: mean for index, mean in means.items() if index in compressor.feedback.residuals}
            compressor.feedback.add({index: mean.nan_to_num(0.0, 0.0, 0.0) for index, mean in own.items()})

    def send_again(self, values: Tensors) -> None:
        """Adds values to the next gradients of the parameters that have residuals."""
        self.keep_discarded(values)
        for message in self._factored:
            for index in values.keys() & message.residuals.keys():
                self._returned[index] = values[index].nan_to_num(0.0, 0.0, 0.0) + self._returned.get(
                    index, 0.0
                )

    def reset_residuals(self) -> None:
        """Forgets what compression has left out, for a round whose means are discarded."""
        self._returned = {}
        for compressor in self._compressors:
            compressor.feedback.reset()
        for message in self._factored:
            message.adopt({})

    def state_dict(self) -> dict[str, Any]:
        """Returns this rank's live state. Its entry "rests" holds the residuals by parameter index."""
        state = states_of(self._compressors)
        residuals = state["rests"] | self._loose_residuals
        for message in self._factored:
            residuals |= message.residuals
        for index, returned in self._returned.items():
            residuals[index] = returned + shaped_like(self._parameters[index], residuals[index])
        return state | {"rests": residuals}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores the state that any format has left. An empty one resets it."""
        saved = dict(state.get("rests", {}))
        compressors = self._compressors
        held = {index for compressor in compressors for index in compressor.feedback.residuals}
        load_states(compressors, {**state, "rests": {i: saved.pop(i) for i in held & saved.keys()}})
        self._loose_residuals = {}
        self._returned = {}
        self.add_residuals(saved)
        for message in self._factored:
            message.adopt(self._take_loose(message.residuals))

    def add_residuals(self, residuals: Tensors) -> None:
        """Takes copies of stored residuals, for parameters that have not been sent yet."""
        for index, residual in residuals.items():
            parameter = self._parameters[index]
            dtype = torch.promote_types(parameter.dtype, torch.float32)
            self._loose_residuals[index] = shaped_like(parameter, residual).to(
                parameter.device, dtype, copy=True
            )

    # -- a round ---------------------------------------------------------------------------------------------------

    @contextmanager
    def _sending(self) -> Iterator[None]:
        self.prepare_in_round()
        with torch.inference_mode(False), torch.no_grad():
            if self.chooser is None:
                yield
                return
            self.chooser.begin_sending()
            self._follow(self.chooser)
            yield
            self.chooser.timer.end_sending()

    def _send(self, gradients: Gradients, weight: float) -> None:
        message = self._message_of(tuple(gradients))
        if any(index in self._loose_residuals or index in self._returned for index in gradients):
            weighted = {index: None if each is None else each * weight for index, each in gradients.items()}
            gradients = {
                i: None if each is None else each + self._take_carried(i, each)
                for i, each in weighted.items()
            }
            weight = 1.0
        large = set(message.indices if message else ())
        for index, gradient in gradients.items():
            if index not in large:
                self._small[index] = None if gradient is None else gradient * weight
        if message is not None:
            message.start(gradients, weight)
            self._count(message)
        self._num_sent += len(gradients)
        if self._num_sent == len(self._parameters):
            self._send_small()

    def _take_carried(self, index: int, gradient: torch.Tensor) -> torch.Tensor | float:
        """Returns what a gradient must carry along, such as the residual that another format has left."""
        returned = self._returned.pop(index, 0.0)
        if (residual := self._loose_residuals.pop(index, None)) is None:
            return returned
        if self._is_factored:
            residual = due_part(residual, gradient, self._communicator.size)
        return residual + returned

    def _send_small(self) -> None:
        by_dtype: dict[torch.dtype, list[int]] = {}
        for index in sorted(self._small):
            by_dtype.setdefault(self._parameters[index].dtype, []).append(index)
        for indices in map(tuple, by_dtype.values()):
            if indices not in self._small_messages:
                parameters = {index: self._parameters[index] for index in indices}
                self._small_messages[indices] = ExactMessage(
                    self._communicator, self._name_of(indices), parameters
                )
            self._small_messages[indices].start(self._small, 1.0)
            self._count(self._small_messages[indices])
        self._small = {}

    def _count(self, message: Message, *, is_in_place: bool = False) -> None:
        self._in_flight[message] = is_in_place
        self.bytes_sent += message.num_bytes
        self.num_messages += 1

    def _receive(self, wait: Wait) -> dict[int, torch.Tensor]:
        self._send_small()
        messages, targets = self._in_flight, self._targets
        self._in_flight, self._targets, self._num_sent = {}, {}, 0
        means: dict[int, torch.Tensor] = {}
        sums = []
        with_residuals = [
            each for each in self._built if isinstance(each, FactoredMessage | CompressedMessage)
        ]
        # The work on one message overlaps the transfer of the later ones.
        for message, is_in_place in messages.items():
            mean = message.finish(wait)
            if with_residuals:
                sums.append(message.sum_of(mean))
            if not is_in_place:
                mean = mean.to(self._parameters[message.indices[0]].dtype)
                # `.data` gives each view a version counter of its own.
                means |= {index: view.data for index, view in message.views(mean).items()}
        if targets:
            torch_private.foreach_copy_(list(targets.values()), [means[index] for index in targets])
        if sums:  # One bucket's overflow makes the ranks skip all of them.
            is_finite = torch.stack([each.to(sums[0].device) for each in sums]).isfinite().all()
            for message in with_residuals:
                message.reset_unless(is_finite)
        self.compressed_indices = [each.indices for each in messages if not isinstance(each, ExactMessage)]
        return means | targets

    # -- the messages of a format ----------------------------------------------------------------------------------

    def _follow(self, chooser: BitChooser) -> None:
        if (compression := compression_of_width(chooser.bits)) is not self.compression:
            self.set_compression(compression)

    @property
    def _built(self) -> list[Message]:
        return [message for _, message in self._messages.values() if message is not None]

    @property
    def _compressors(self) -> list[Compressor]:
        return [message.compressor for message in self._built if isinstance(message, CompressedMessage)]

    @property
    def _factored(self) -> list[FactoredMessage]:
        return [message for message in self._built if isinstance(message, FactoredMessage)]

    def _message_of(self, indices: tuple[int, ...]) -> Message | None:
        """Returns a bucket's message in the present format, which takes over the residuals of earlier ones."""
        compression, message = self._messages.get(indices, (None, None))
        if compression is self.compression:
            return message
        with torch.inference_mode(False), torch.no_grad():
            if isinstance(message, FactoredMessage) and self.compression.is_factored:
                assert self.compression.width is not None
                message.set_bits(self.compression.width)
            else:
                self._drop_messages(set(indices))
                message = self._new_message(indices)
        self._messages[indices] = self.compression, message
        return message

    def _drop_messages(self, indices: set[int]) -> None:
        for bucket in [bucket for bucket in self._messages if not indices.isdisjoint(bucket)]:
            _, message = self._messages.pop(bucket)
            if isinstance(message, FactoredMessage | CompressedMessage):
                for index, residual in message.residuals.items():
                    self._loose_residuals[index] = shaped_like(self._parameters[index], residual)

    def _new_message(self, indices: Sequence[int]) -> Message | None:
        compression = self.compression
        if not (large := {index: self._parameters[index] for index in self.large_among(indices)}):
            return None
        arguments = self._communicator, self._name_of(large), large
        if compression.is_none:
            return ExactMessage(*arguments)
        if compression.width == 16:
            return HalfMessage(*arguments)
        if compression.width is not None:
            message = FactoredMessage(*arguments, compression.width)
            message.adopt(self._take_loose(message.residuals))
            return message
        if self._only_rounds:
            return RoundedMessage(*arguments, format_named(compression.name))
        compressor = compressor_for(self._communicator, compression, large, seed=self._seed)
        if own := self._take_loose(compressor.feedback.residuals):
            compressor.load_state_dict({"rests": own})
        return CompressedMessage(*arguments, compressor)

    @property
    def _only_rounds(self) -> bool:
        return self.compression.name in SIXTEEN_BITS and not self._has_residuals

    def _take_loose(self, indices: Iterable[int]) -> dict[int, torch.Tensor]:
        return {
            index: self._loose_residuals.pop(index) for index in indices if index in self._loose_residuals
        }

    def _name_of(self, indices: Iterable[int]) -> str:
        return f"{self._name}.{next(iter(indices))}"
