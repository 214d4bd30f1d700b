"""Multi-head attention (Vaswani et al. 2017, section 3.2) on torch's fused kernel, and what goes with it.

Keys and values are handed in, and so can be kept: those of what was decoded before, and of the source sentence.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional


class KeysAndValues(NamedTuple):
    """What can be attended to, each [batch, heads, length, width / heads]."""

    keys: Tensor
    values: Tensor

    def followed_by(self, others: KeysAndValues) -> KeysAndValues:
        """With further positions behind these."""
        return KeysAndValues(
            torch.cat([self.keys, others.keys], dim=2), torch.cat([self.values, others.values], dim=2)
        )

    def select(self, rows: Tensor) -> KeysAndValues:
        """Of these rows of the batch, int64 [new batch]."""
        return KeysAndValues(self.keys.index_select(0, rows), self.values.index_select(0, rows))


class Attention(nn.Module):
    """Attention in `num_heads` parts of the width; biases everywhere, dropout on the weights.

    Args:
        width: of inputs and outputs; a multiple of `num_heads`.
        num_heads: parts that attend apart.
        dropout: share of the weights that training leaves out.
    """

    def __init__(self, width: int, num_heads: int, dropout: float = 0.0) -> None:
        super().__init__()
        assert width % num_heads == 0
        self._num_heads, self._dropout = num_heads, dropout
        self.to_queries = nn.Linear(width, width)
        self.to_keys_and_values = nn.Linear(width, 2 * width)
        self.to_output = nn.Linear(width, width)

    def keys_and_values(self, x: Tensor) -> KeysAndValues:
        """Of positions [batch, length, width]."""
        keys, values = self.to_keys_and_values(x).chunk(2, dim=-1)
        return KeysAndValues(self._in_heads(keys), self._in_heads(values))

    def forward(
        self, x: Tensor, seen: KeysAndValues, *, mask: Tensor | None = None, is_causal: bool = False
    ) -> Tensor:
        """What the positions `x` [batch, length, width] see in `seen`, as many of them and as wide.

        Args:
            mask: True where a position may be seen, to be broadcast to [batch, heads, length, length of `seen`].
            is_causal: position i sees those up to i; without a mask.
        """
        attended = functional.scaled_dot_product_attention(
            self._in_heads(self.to_queries(x)),
            seen.keys,
            seen.values,
            attn_mask=mask,
            dropout_p=self._dropout if self.training else 0.0,
            is_causal=is_causal,
        )
        return self.to_output(attended.transpose(1, 2).flatten(2))

    def _in_heads(self, x: Tensor) -> Tensor:
        return x.unflatten(-1, (self._num_heads, -1)).transpose(1, 2)


def feed_forward(width: int, inner_width: int, activation: nn.Module, dropout: float = 0.0) -> nn.Sequential:
    """The two linear layers behind an attention, position by position."""
    return nn.Sequential(
        nn.Linear(width, inner_width), activation, nn.Dropout(dropout), nn.Linear(inner_width, width)
    )


def sinusoids(positions: Tensor, width: int) -> Tensor:
    """Vaswani et al. 2017, section 3.5, of such positions: float32 [..., width].

    Sines are in even columns, cosines in odd ones.
    """
    frequencies = torch.exp(
        torch.arange(0, width, 2, device=positions.device) * (-math.log(10_000.0) / width)
    )
    angles = positions[..., None] * frequencies
    return torch.stack([angles.sin(), angles.cos()], dim=-1).flatten(-2)[..., :width]
