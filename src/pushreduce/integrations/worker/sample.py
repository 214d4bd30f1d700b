"""A few elements of every parameter. Checks that run in every step look at these, and not at the whole model."""

from __future__ import annotations

import torch

from pushreduce.communication.interface.flat import FlatParameters

_MIN_PER_PARAMETER, _MIN_IN_ALL = 8, 512


class ParameterSample:
    """The same evenly spaced elements on all ranks."""

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        self._width = max(_MIN_PER_PARAMETER, _MIN_IN_ALL // len(flat.parameters))
        self.parameters: list[torch.nn.Parameter] = []
        """The parameter of each row of the sample."""
        self._indices = []
        for buffer in flat.buffers:
            own = [each for each in flat.parameters if each.dtype == buffer.dtype and each.numel() > 0]
            lengths = torch.tensor([each.numel() for each in own], dtype=torch.int64)[:, None]
            within = (2 * torch.arange(self._width) + 1) * lengths // (2 * self._width)
            self._indices.append((lengths.cumsum(0) - lengths + within).to(flat.device))
            self.parameters += own

    def take(self) -> torch.Tensor:
        """A copy [parameters, elements] of the present values, on the parameters' device."""
        pairs = zip(self._flat.buffers, self._indices, strict=True)
        return torch.cat([buffer[index].to(self._flat.payload_dtype) for buffer, index in pairs])
