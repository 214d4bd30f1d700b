"""Notices when a script has replaced the weights, as by `load_state_dict`.

A small write between steps, such as a clamp, simply becomes part of the worker's next local update. That is not enough
for a large one: the messages in flight, and an algorithm's own copies of the weights (EASGD's centre, DiLoCo's outer
weights), would pull the model back. So after a large write all ranks restart the algorithm at the new weights.
"""

from __future__ import annotations

import torch

from pushreduce.communication.contract.flat import FlatParameters
from pushreduce.integrations.worker.sample import ParameterSample

_TIMES_THE_USUAL = 4.0
"""A projection undoes at most the last step, so it always stays below this."""
_MEMORY = 0.9


class ReplacedWeights:
    """Compares a sample of the parameters with what the algorithm left there."""

    def __init__(self, flat: FlatParameters) -> None:
        self._flat, self._sample = flat, ParameterSample(flat)
        self._left = self._sample.take()
        self._usual = self._left.new_zeros(())
        """The largest recent movement by a step or by a write."""
        self._versions: int | None = None

    def are_replaced(self) -> bool:
        """Whether the parameters have moved much farther since `accept` than they usually do."""
        # Reading the answer makes the host wait for an accelerator, so there it is read only after visible writes.
        if self._flat.device.type != "cpu" and self._versions == self._sum_of_versions():
            return False
        return bool(torch.dist(self._sample.take(), self._left) > _TIMES_THE_USUAL * self._usual)

    def note_movement(self) -> None:
        """Takes the present values as the reference, and their change as a usual one."""
        values = self._sample.take()
        self._usual = torch.maximum(_MEMORY * self._usual, torch.dist(values, self._left))
        self._left, self._versions = values, self._sum_of_versions()

    def accept(self) -> None:
        """Takes the present values as the reference."""
        self._left, self._versions = self._sample.take(), None

    def _sum_of_versions(self) -> int | None:
        if self._flat.device.type == "cpu":
            return None
        return sum(parameter._version for parameter in self._flat.parameters)
