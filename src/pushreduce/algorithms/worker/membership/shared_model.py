"""The weights y and the momentum u that all hosts have in common, as a joiner fetches and the hosts compare them."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from pushreduce.algorithms.streaming.algorithm import OuterState
from pushreduce.algorithms.worker.membership.ledger import Fingerprint, Ledger
from pushreduce.algorithms.worker.membership.members import bytes_of, fill

_NUM_SUMS = 4
_NUM_COMPARED = 512


@dataclass(eq=False)
class SharedModel(OuterState):
    """The committed weights and momentum, both in host memory, with their ledger."""

    ledger: Ledger

    @property
    def bytes_per_weight(self) -> int:
        return self.weights.itemsize + self.momentum.itemsize

    @property
    def num_bytes(self) -> int:
        return len(self.weights) * self.bytes_per_weight

    def read(self, piece: slice) -> bytes:
        return bytes_of(self.weights[piece]) + bytes_of(self.momentum[piece])

    def write(self, piece: slice, data: memoryview) -> None:
        """Stores the result of `read`."""
        weights = self.weights[piece]
        fill(weights, data[: weights.nbytes])
        fill(self.momentum[piece], data[weights.nbytes :])

    def fingerprint(self, elements: slice) -> Fingerprint:
        """Returns the norm of a sample of the weights, and a few sums with fixed signs that show a difference in it."""
        weights = self.weights[elements]
        sample = weights[:: len(weights) // _NUM_COMPARED + 1].double()
        places = torch.arange(len(sample), device="cpu")
        signs = 1 - 2 * (places >> torch.arange(_NUM_SUMS, device="cpu")[:, None] & 1)
        first, second, third, fourth = (signs * sample).sum(1).tolist()
        return float(sample.norm()), first, second, third, fourth
