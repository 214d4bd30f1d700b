"""The wire format of a PushSum message, which holds a share of the numerator and its canary [num_elements + 1].

This module compresses the values and checks them at both ends. The canary is the last element. It is scaled like a
parameter, so the values themselves show which PushSum weight they carry.
"""

from __future__ import annotations

import math

import numpy as np
import torch
from numpy.typing import NDArray

from pushreduce.communication.interface.flat import in_cpu_pieces

HALF_TYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}
_CANARY_TOLERANCES = {torch.float64: 1e-9, torch.float32: 1e-3, torch.bfloat16: 0.1, torch.float16: 0.05}
"""Relative tolerances. Rounding errors accumulate between two drains, but a lost message removes a third or a half."""


class Wire:
    """Encodes and decodes payloads, which are in CPU memory. `staged_mailbox.py` moves a GPU's payloads.

    Args:
        name: "full" (the payload's own precision), "bfloat16" or "float16".
        numerator: an example of the tensors to encode: [num_elements + 1], float32 or float64.
    """

    def __init__(self, name: str, numerator: torch.Tensor) -> None:
        self.dtype = HALF_TYPES.get(name, numerator.dtype)
        self._device = numerator.device
        self.num_bytes_per_element = self.dtype.itemsize
        self._at_least_float32 = torch.promote_types(self.dtype, torch.float32)

    def encode(self, x: torch.Tensor, share: float, memory: NDArray[np.uint8]) -> torch.Tensor:
        """Writes `share * x` into `memory`, and returns the values that a receiver will read, on x's device.

        Raises:
            FloatingPointError: if the values do not fit float16.
        """
        if self._device.type != "cpu":
            sent = self.compressed(x, share)
            self.write(sent, memory)
            return sent
        sent = torch.mul(x, share, out=self.view(memory))
        self._check_fits(sent)
        return sent

    def move_shares(
        self, x: torch.Tensor, share: float, num_receivers: int, memory: NDArray[np.uint8]
    ) -> None:
        """Runs `encode`, and subtracts from `x` what all receivers will read. It raises the errors of `encode`."""
        for piece, place in in_cpu_pieces(x, self.view(memory)):
            piece.sub_(self.encode(piece, share, place.view(torch.uint8).numpy()), alpha=num_receivers)

    def compressed(self, x: torch.Tensor, share: float) -> torch.Tensor:
        """Returns the values that `encode` would write, on x's device."""
        return (x * share).to(self.dtype)

    def write(self, sent: torch.Tensor, memory: NDArray[np.uint8]) -> None:
        """Copies the result of `compressed` into `memory`. It raises the errors of `encode`."""
        self._check_fits(self.view(memory).copy_(sent))

    def view(self, memory: NDArray[np.uint8]) -> torch.Tensor:
        """Returns the payload in `memory`, without copying or checking it."""
        return torch.from_numpy(memory).view(self.dtype)

    def _check_fits(self, payload: torch.Tensor) -> None:
        if self.dtype == torch.float16 and not bool(payload.isfinite().all()):
            raise FloatingPointError("weights do not fit float16: choose bfloat16, which has a larger range")

    def decode(self, memory: NDArray[np.uint8], weight: float, where: str) -> torch.Tensor:
        """Returns the payload on x's device, after checking it. On the CPU, the result is a view of `memory`.

        Raises:
            FloatingPointError: if the payload contains NaN or infinity.
            RuntimeError: if the canary contradicts `weight`.
        """
        payload = self.view(memory)
        self.check_total(float(self.total(payload)), where)
        self.check_canary(float(payload[-1]), weight, where)
        return payload.to(self._device)

    def total(self, payload: torch.Tensor) -> torch.Tensor:
        """Returns a scalar that is finite if the whole payload is."""
        sums = [piece.sum(dtype=self._at_least_float32) for (piece,) in in_cpu_pieces(payload)]
        return sums[0] if len(sums) == 1 else torch.stack(sums).sum()

    def check_total(self, total: float, where: str) -> None:
        """Raises FloatingPointError if the result of `total` is not finite."""
        if not math.isfinite(total):
            raise FloatingPointError(f"the weights {where} are not finite")

    def check_canary(self, canary: float, weight: float, where: str) -> None:
        """Raises RuntimeError if the canary does not match the weight that came with the values."""
        if abs(canary - weight) > _CANARY_TOLERANCES[self.dtype] * weight:
            raise RuntimeError(
                f"{where} the values carry a weight of {canary}, not {weight}: a message was torn, lost or applied "
                "twice"
            )
