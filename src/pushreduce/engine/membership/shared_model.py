"""The weights y and the momentum u that all hosts have in common, as a joiner fetches and the hosts compare them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from pushreduce.algorithms.streaming.algorithm import OuterState
from pushreduce.engine.membership.ledger import Ledger
from pushreduce.engine.membership.members import bytes_of, fill

_NUM_SUMS, _NUM_COMPARED = 4, 512
_MAX_DISTANCE = 2.0**-10
"""Different hardware rounds differently. A host whose y is this far from the others', relatively, fetches theirs."""


@dataclass(eq=False)
class SharedModel(OuterState):
    """Both tensors are in host memory."""

    ledger: Ledger

    @classmethod
    def of(cls, state: OuterState, ledger: Ledger) -> SharedModel:
        return cls(state.weights, state.momentum, ledger)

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

    def fingerprint(self, elements: slice) -> list[float]:
        """Returns the norm of a sample of the weights, and a few sums with fixed signs that show a difference in it."""
        weights = self.weights[elements]
        sample = weights[:: len(weights) // _NUM_COMPARED + 1].double()
        places = torch.arange(len(sample), device="cpu")
        signs = 1 - 2 * (places >> torch.arange(_NUM_SUMS, device="cpu")[:, None] & 1)
        return [float(sample.norm()), *(signs * sample).sum(1).tolist()]


def have_drifted(fingerprint: Sequence[float], reference: Sequence[float]) -> bool:
    limit = _MAX_DISTANCE * reference[0]
    return not all(abs(own - other) <= limit for own, other in zip(fingerprint, reference, strict=True))
