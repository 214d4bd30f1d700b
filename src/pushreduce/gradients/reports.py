"""The small message that each rank sends beside its gradients, so that the ranks' comparisons cost no round trip."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.algorithms.worker.direct import Arrival
from pushreduce.communication.interface.handles import Handle

_NUM_COUNTS = 6
"""The number of fields at the start of a `Report` that are whole numbers below 2**32."""


class Report(NamedTuple):
    """What a rank knows about a step once its passes have ended."""

    batch_checksum: int
    """A checksum of the batches that the ranks have not compared yet."""
    has_new_parameters: int
    """Whether a pass has unfrozen a layer."""
    buffer_layout: int
    """A checksum of the buffers' shapes."""
    has_new_buffers: int
    """Whether a buffer has changed since the last step."""
    has_new_loss: int
    """Whether the loss has a form that no check has covered."""
    must_resend: int
    """Whether a gradient has grown after it had left, as one does that several re-entrant checkpoints share."""
    learning_rates: Sequence[float]
    has_gradient: Sequence[bool]
    """For each parameter, whether a pass has reached it."""


class ReportExchange:
    """The all-gather of one step's reports, which the constructor starts. All have equally long sequences."""

    def __init__(self, coordinator: Coordinator, name: str, own: Report) -> None:
        self._own = own
        self._ranks = ranks = coordinator.communicator
        flags = np.packbits(own.has_gradient)
        words = np.pad(flags, (0, -len(flags) % 4)).view(np.uint32)
        row = np.concatenate([own[:_NUM_COUNTS], own.learning_rates, words], dtype=np.float64)
        self._handle: Arrival | Handle
        if coordinator.direct is not None:
            self._handle = coordinator.direct.gather_async(name, row.tobytes())
        else:  # Many ranks have no direct messages, so each fills in its row of an all-reduce.
            table = torch.zeros(ranks.size, len(row), dtype=torch.float64, device="cpu")
            table[ranks.rank] = ranks.size * torch.from_numpy(row)
            self._handle = ranks.average_async(table.flatten(), name)

    def done(self) -> bool:
        """Returns whether `wait` would return at once."""
        return self._handle.done()

    def wait(self) -> list[Report]:
        """Returns the reports in rank order. Call it once."""
        received = self._handle.wait()
        if isinstance(received, torch.Tensor):
            return [self._decoded(row) for row in received.view(self._ranks.size, -1).numpy()]
        return [self._decoded(np.frombuffer(message)) for message in received]

    def _decoded(self, row: np.ndarray) -> Report:
        counts, rates, words = np.split(row, [_NUM_COUNTS, _NUM_COUNTS + len(self._own.learning_rates)])
        flags = np.unpackbits(
            words.round().astype(np.uint32).view(np.uint8), count=len(self._own.has_gradient)
        )
        return Report._make([*map(round, counts.tolist()), rates.tolist(), flags.astype(bool).tolist()])
