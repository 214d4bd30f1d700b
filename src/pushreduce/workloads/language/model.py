"""The GPT-2 architecture (Radford et al. 2019): a decoder-only, pre-norm Transformer with learned position embeddings.

This module defines the named model sizes, the initialisation and text generation with a key-value cache.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from pushreduce.workloads.components.attention import Attention, KeysAndValues, feed_forward


class Size(NamedTuple):
    num_layers: int
    num_heads: int
    width: int


SIZES = {
    "gpt-nano": Size(num_layers=3, num_heads=4, width=64),
    "gpt-tiny": Size(num_layers=4, num_heads=4, width=128),
    "gpt-10m": Size(num_layers=6, num_heads=6, width=384),
    "gpt2": Size(num_layers=12, num_heads=12, width=768),
}
_STANDARD_DEVIATION = 0.02


class Block(nn.Module):
    """Causal self-attention followed by a feed-forward network, each with a residual connection."""

    def __init__(self, size: Size, dropout: float) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(size.width)
        self.attention = Attention(size.width, size.num_heads, dropout)
        self.feed_forward_norm = nn.LayerNorm(size.width)
        self.feed_forward = feed_forward(size.width, 4 * size.width, nn.GELU(approximate="tanh"))
        self.dropout = nn.Dropout(dropout)

    def forward(self, x: Tensor, before: KeysAndValues | None = None) -> tuple[Tensor, KeysAndValues]:
        """Returns the block's output for `x` [batch, length, width] and the keys and values of all positions so far.

        Args:
            before: The cached keys and values of earlier positions. If it is given, `x` must be a single position,
                which needs no mask.
        """
        normed = self.attention_norm(x)
        seen = self.attention.keys_and_values(normed)
        if before is not None:
            assert x.shape[1] == 1
            seen = before.followed_by(seen)
        x = x + self.dropout(self.attention(normed, seen, is_causal=before is None))
        return x + self.dropout(self.feed_forward(self.feed_forward_norm(x))), seen


class GPT(nn.Module):
    """A language model that maps int64 tokens [batch, length] to next-token logits [batch, length, vocabulary_size].

    The output layer shares its weights with the token embedding. Weights are initialised from torch's global generator.

    Args:
        vocabulary_size: The number of distinct tokens.
        context_length: The maximum sequence length.
        dropout: The dropout probability for embeddings, attention weights and residual branches.
    """

    def __init__(self, size: Size, vocabulary_size: int, context_length: int, dropout: float = 0.0) -> None:
        super().__init__()
        self.context_length = context_length
        self.token_embedding = nn.Embedding(vocabulary_size, size.width)
        self.position_embedding = nn.Embedding(context_length, size.width)
        self.dropout = nn.Dropout(dropout)
        self.blocks = nn.ModuleList(Block(size, dropout) for _ in range(size.num_layers))
        self.norm = nn.LayerNorm(size.width)
        self._initialise(size.num_layers)

    def forward(self, tokens: Tensor) -> Tensor:
        return self._run(tokens, [None] * len(self.blocks))[0]

    @torch.no_grad()
    def generate(self, tokens: Tensor, num_tokens: int, *, seed: int) -> Tensor:
        """Samples a continuation [batch, num_tokens] of `tokens` [batch, length] from the model's distribution.

        The prompt and the continuation together must fit the context length. The random draws depend only on `seed`.
        """
        assert tokens.shape[1] + num_tokens <= self.context_length
        generator = torch.Generator().manual_seed(seed)
        drawn: list[Tensor] = []
        seen: list[KeysAndValues | None] = [None] * len(self.blocks)
        for _ in range(num_tokens):
            logits, seen = self._run(drawn[-1] if drawn else tokens, seen)
            probabilities = logits[:, -1].double().softmax(dim=-1).cpu()
            drawn.append(torch.multinomial(probabilities, 1, generator=generator).to(tokens.device))
        return torch.cat(drawn, dim=1)

    def _run(
        self, tokens: Tensor, before: list[KeysAndValues | None]
    ) -> tuple[Tensor, list[KeysAndValues | None]]:
        start = 0 if before[0] is None else before[0].keys.shape[2]
        positions = torch.arange(start, start + tokens.shape[1], device=tokens.device)
        x = self.dropout(self.token_embedding(tokens) + self.position_embedding(positions))
        seen: list[KeysAndValues | None] = []
        for block, earlier in zip(self.blocks, before, strict=True):
            x, updated = block(x, earlier)
            seen.append(updated)
        return functional.linear(self.norm(x), self.token_embedding.weight), seen

    def _initialise(self, num_layers: int) -> None:
        """Initialises the weights as GPT-2 does, scaling the residual branches down with depth (its section 2.3)."""
        for name, parameter in self.named_parameters():
            if name.endswith(("attention.to_output.weight", "feed_forward.3.weight")):
                nn.init.normal_(parameter, std=_STANDARD_DEVIATION / math.sqrt(2 * num_layers))
            elif parameter.dim() > 1:
                nn.init.normal_(parameter, std=_STANDARD_DEVIATION)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)
