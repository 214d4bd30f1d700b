"""The weights y that all hosts have in common, and the arithmetic of a round on them. All tensors are on the CPU.

A round is that of Local SGD at its own pace (`localsgd/own_pace.py`), on one fragment.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import cast

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.components.control_counters import ControlCounters
from pushreduce.algorithms.families.fragments import Fragment, decaying_in, layout_of
from pushreduce.algorithms.localsgd.outer_step import OuterStep, equalised_in
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.communication.interface.communicator import Communicator, Handle
from pushreduce.communication.interface.wire_format import HalfPrecision, WireFormat
from pushreduce.communication.runtime.waiting import SingleRankHandle
from pushreduce.compression.compressors import LeanCompressor
from pushreduce.compression.error_feedback import views_of
from pushreduce.compression.weight_decay import remove_decay
from pushreduce.engine.membership.ledger import Ledger, Row
from pushreduce.engine.membership.members import Members, bytes_of, fill

_CPU = torch.device("cpu")
_NUM_SUMS, _NUM_COMPARED = 4, 512
_MAX_DISTANCE = 2.0**-10
"""Different hardware rounds differently. A host whose y is this far from the others', relatively, fetches theirs."""


@dataclass
class SharedModel:
    weights: torch.Tensor
    momentum: torch.Tensor
    ledger: Ledger

    def blank(self, ledger: Ledger) -> SharedModel:
        """Returns a model of the same size for a joiner to fill."""
        return SharedModel(torch.zeros_like(self.weights), torch.zeros_like(self.momentum), ledger)

    @property
    def bytes_per_weight(self) -> int:
        return self.weights.itemsize + self.momentum.itemsize

    def read(self, piece: slice) -> bytes:
        return bytes_of(self.weights[piece]) + bytes_of(self.momentum[piece])

    def write(self, piece: slice, data: memoryview) -> None:
        """Stores the result of `read`."""
        weights = self.weights[piece]
        fill(weights, data[: weights.nbytes])
        fill(self.momentum[piece], data[weights.nbytes :])


class Part:
    """One fragment. `parts_of` creates them, and they share their memory, so only one can be in a round."""

    def __init__(
        self, algorithm: Algorithm, settings: LocalSGDSettings, elements: slice, memory: torch.Tensor
    ) -> None:
        self.elements, self.num_elements = elements, elements.stop - elements.start
        self._mean, self._values = memory[:, : self.num_elements].unbind()
        message = memory[0, : self.num_elements + ControlCounters.LENGTH]
        flat, compression = algorithm.parameters, settings.chosen_compression
        self._layout = layout = layout_of(flat, Fragment(elements.start, message, message), by_rows=True)
        self._step = OuterStep(settings, layout, equalised_in(algorithm.model, flat, settings.outer), _CPU)
        self.decaying = decaying_in(layout, flat, algorithm.optimizer) if "bit" in compression.name else []
        self._members: Members | None = None
        self._compressor: LeanCompressor | None = None
        self.message_bytes = self._mean.nbytes
        if not compression.is_none:
            # The compressor calls only `average_compressed_async`.
            self._compressor = LeanCompressor(
                cast(Communicator, self), compression.name, layout, self._values
            )
            self.message_bytes = self._compressor.num_bytes

    def _views(self, vector: torch.Tensor) -> dict[int, torch.Tensor]:
        return dict(zip(self._layout, views_of(vector, list(self._layout.values())), strict=True))

    def load(self, change: torch.Tensor, model: SharedModel, num_steps: int) -> list[float]:
        """Copies this host's change for `average`, and returns the factors of its weight decay, which it leaves out."""
        changes, weights = self._views(self._mean.copy_(change)), self._views(model.weights[self.elements])
        return [float(remove_decay(changes[index], weights[index], num_steps)) for index in self.decaying]

    def average(self, members: Members, rows: Sequence[Row]) -> None:
        """Averages the changes that the hosts have loaded. It is collective."""
        weight = _weights_of(rows)[members.rank]
        if self._compressor is None:
            values = torch.mul(self._mean, weight, out=self._values) if weight else self._values.zero_()
            members.average(values, HalfPrecision(values.dtype), self._mean)
            return
        self._members, changes = members, self._views(self._mean) if weight else {}
        self._compressor.average_async(changes, "", out=self._mean, weight=weight).wait()

    def average_compressed_async(
        self, buffer: torch.Tensor, name: str, wire_format: WireFormat, *, out: torch.Tensor
    ) -> Handle:
        assert self._members is not None
        self._members.average(buffer, wire_format, out)
        return SingleRankHandle(out)

    def outer_gradient(self, model: SharedModel, rows: Sequence[Row]) -> torch.Tensor:
        """Turns the mean into the outer gradient for `step`. It does not change `model`."""
        factors, gradient = _weights_of(rows), self._mean.neg_()
        self._step.equalise(gradient, model.momentum[self.elements])
        gradients, weights = self._views(gradient), self._views(model.weights[self.elements])
        senders = [(factor, row) for factor, row in zip(factors, rows, strict=True) if factor]
        for place, index in enumerate(self.decaying):
            if decay := sum(factor * row.decay[place] for factor, row in senders) / len(rows):
                gradients[index].sub_(weights[index] * decay)
        most_steps = max(row.num_steps for row in rows)
        return gradient.mul_(len(rows) * most_steps / sum(factor * row.num_steps for factor, row in senders))

    def step(self, model: SharedModel, gradient: torch.Tensor) -> None:
        self._step.apply(model.weights[self.elements], model.momentum[self.elements], gradient)

    def fingerprint(self, model: SharedModel) -> list[float]:
        """Returns the norm of a sample of the weights, and a few sums with fixed signs that show a difference in it."""
        sample = model.weights[self.elements][:: self.num_elements // _NUM_COMPARED + 1].double()
        places = torch.arange(len(sample), device=_CPU)
        signs = 1 - 2 * (places >> torch.arange(_NUM_SUMS, device=_CPU)[:, None] & 1)
        return [float(sample.norm()), *(signs * sample).sum(1).tolist()]


def parts_of(algorithm: Algorithm, settings: LocalSGDSettings) -> list[Part]:
    flat = algorithm.parameters
    slices = [slice(*each) for each in pairwise(flat.row_ends(settings.num_fragments))]
    length = max(each.stop - each.start for each in slices) + ControlCounters.LENGTH
    memory = torch.zeros(2, length, dtype=flat.payload_dtype, device=_CPU)
    return [Part(algorithm, settings, each, memory) for each in slices]


def have_drifted(fingerprint: Sequence[float], reference: Sequence[float]) -> bool:
    limit = _MAX_DISTANCE * reference[0]
    return not all(abs(own - other) <= limit for own, other in zip(fingerprint, reference, strict=True))


def _weights_of(rows: Sequence[Row]) -> list[float]:
    """Returns the samples in each host's change, over the most in any."""
    most = max(row.num_samples for row in rows)
    return [row.num_samples / most for row in rows]
