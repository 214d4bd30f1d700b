"""The Transformer for translation (Vaswani et al. 2017): each part is added to its input, and the sum normalised.

Owns the models' sizes by name, their initialisation, and what can be kept while a translation grows. Which one grows is
`beam_search.py`'s.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from pushreduce.workloads.components.attention import Attention, KeysAndValues, feed_forward, sinusoids
from pushreduce.workloads.components.vocabulary import PADDING


class Size(NamedTuple):
    width: int
    inner_width: int
    """Between the two linear layers behind an attention."""
    num_heads: int
    num_layers: int
    """Of the encoder, and as many of the decoder."""
    dropout: float
    is_for_short_runs: bool = False
    """Initialised so that a few hundred steps teach it to look at its source; the paper's sizes are not."""


SIZES = {
    "transformer-micro": Size(
        width=128, inner_width=256, num_heads=4, num_layers=1, dropout=0.0, is_for_short_runs=True
    ),
    "transformer-tiny": Size(width=128, inner_width=512, num_heads=4, num_layers=2, dropout=0.1),
    "transformer-base": Size(width=512, inner_width=2048, num_heads=8, num_layers=6, dropout=0.1),
    "transformer-big": Size(width=1024, inner_width=4096, num_heads=16, num_layers=6, dropout=0.3),
}


def find_size(name: str, dropout: float | None = None) -> Size:
    """The size of the model `name`, with its own dropout where none is given.

    Raises:
        ValueError: there is no such model.
    """
    if name not in SIZES:
        raise ValueError(f"--model {name} does not translate: choose one of {', '.join(SIZES)}")
    return SIZES[name] if dropout is None else SIZES[name]._replace(dropout=dropout)


class Encoded(NamedTuple):
    """Source sentences as the decoder sees them."""

    layers: list[KeysAndValues]
    """For each layer of the decoder."""
    mask: Tensor
    """False where a sentence is padded, [batch, 1, 1, length]."""

    def select(self, rows: Tensor) -> Encoded:
        """Of these sentences, int64 [new batch], one or more; as long as the longest of them."""
        mask = self.mask[rows]
        length = int(mask.sum(dim=-1).max())
        layers = [KeysAndValues(keys[:, :, :length], values[:, :, :length]) for keys, values in self.layers]
        return Encoded([layer.select(rows) for layer in layers], mask[..., :length])


class Decoded(NamedTuple):
    """Translations so far, as the decoder sees them. They end at the same place, and may begin at different ones."""

    layers: list[KeysAndValues]
    """For each layer of the decoder; of a translation that is shorter than others, what is before it means nothing."""
    lengths: Tensor
    """Of each translation, BEGIN included, int64 [n]."""

    def select(self, rows: Tensor, num_new: int = 0) -> Decoded:
        """Of these translations, int64 [new n], and of so many behind them that have nothing yet."""
        lengths = self.lengths[rows]
        if num_new == 0:
            return Decoded([layer.select(rows) for layer in self.layers], lengths)
        lengths = functional.pad(lengths, (0, num_new))
        start = self.layers[0].keys.shape[2] - int(lengths.max())  # what only longer ones had can go
        rows = functional.pad(rows, (0, num_new))  # of the new ones nothing is seen: any row will do
        layers = [KeysAndValues(keys[:, :, start:], values[:, :, start:]) for keys, values in self.layers]
        return Decoded([layer.select(rows) for layer in layers], lengths)


class EncoderLayer(nn.Module):
    """Attention to the whole sentence, then two linear layers."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.attention = Attention(size.width, size.num_heads)
        self.attention_norm = nn.LayerNorm(size.width)
        self.feed_forward = feed_forward(size.width, size.inner_width, nn.ReLU())
        self.feed_forward_norm = nn.LayerNorm(size.width)
        self.dropout = nn.Dropout(size.dropout)

    def forward(self, x: Tensor, mask: Tensor) -> Tensor:
        attended = self.attention(x, self.attention.keys_and_values(x), mask=mask)
        x = self.attention_norm(x + self.dropout(attended))
        return self.feed_forward_norm(x + self.dropout(self.feed_forward(x)))


class DecoderLayer(nn.Module):
    """Attention to what is translated already, then to the source, then two linear layers."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.attention = Attention(size.width, size.num_heads)
        self.attention_norm = nn.LayerNorm(size.width)
        self.source_attention = Attention(size.width, size.num_heads)
        self.source_attention_norm = nn.LayerNorm(size.width)
        self.feed_forward = feed_forward(size.width, size.inner_width, nn.ReLU())
        self.feed_forward_norm = nn.LayerNorm(size.width)
        self.dropout = nn.Dropout(size.dropout)

    def forward(
        self,
        x: Tensor,
        source: KeysAndValues,
        source_mask: Tensor,
        before: KeysAndValues | None,
        mask: Tensor | None,
    ) -> tuple[Tensor, KeysAndValues]:
        """New values of the positions `x`, and all that can be attended to after them; as in `Transformer.decode`."""
        seen = self.attention.keys_and_values(x)
        if before is not None:
            seen = before.followed_by(seen)
        attended = self.attention(x, seen, mask=mask, is_causal=before is None)
        x = self.attention_norm(x + self.dropout(attended))
        # All translations of a sentence look at it side by side, so that it need not be there once for each.
        queries = x.reshape(len(source.keys), -1, x.shape[-1])
        attended = self.source_attention(queries, source, mask=source_mask).view_as(x)
        x = self.source_attention_norm(x + self.dropout(attended))
        return self.feed_forward_norm(x + self.dropout(self.feed_forward(x))), seen


class Transformer(nn.Module):
    """Source and target tokens, int64 [batch, S] and [batch, T] -> logits of what follows each target's, [batch, T, V].

    One table of embeddings serves source, target and output. Initialised from torch's global generator.

    Args:
        vocabulary_size: different tokens, V; those that are `PADDING` are not looked at.
    """

    def __init__(self, size: Size, vocabulary_size: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary_size, size.width)
        self.dropout = nn.Dropout(size.dropout)
        self.encoder = nn.ModuleList(EncoderLayer(size) for _ in range(size.num_layers))
        self.decoder = nn.ModuleList(DecoderLayer(size) for _ in range(size.num_layers))
        self._initialise()
        if size.is_for_short_runs:
            self._let_tokens_through()

    def forward(self, source: Tensor, target: Tensor) -> Tensor:
        return self.decode(target, self.encode(source))[0]

    def encode(self, source: Tensor) -> Encoded:
        """What `decode` needs of source sentences, [batch, S], each with a token at least."""
        mask = (source != PADDING)[:, None, None]
        x = self._embed(source, torch.arange(source.shape[1], device=source.device))
        for layer in self.encoder:
            x = layer(x, mask)
        decoder = cast(Iterable[DecoderLayer], self.decoder)
        return Encoded([layer.source_attention.keys_and_values(x) for layer in decoder], mask)

    def decode(
        self, target: Tensor, source: Encoded, before: Decoded | None = None
    ) -> tuple[Tensor, Decoded]:
        """Logits of the token after each of `target`, [n, T, V], and what to give as `before` with the next token.

        Args:
            target: [n, T]; n is a multiple of the source sentences: the first translations are of the first one.
            before: of earlier tokens; T is then 1.
        """
        num_rows, num_tokens = target.shape
        earlier: Sequence[KeysAndValues | None]
        if before is None:
            positions, mask = torch.arange(num_tokens, device=target.device), None
            earlier = [None] * len(self.decoder)
            lengths = torch.full((num_rows,), num_tokens, device=target.device)
        else:
            assert num_tokens == 1  # else they would need another mask
            positions, earlier, lengths = before.lengths[:, None], before.layers, before.lengths + 1
            places = torch.arange(before.layers[0].keys.shape[2], -1, -1, device=target.device)
            mask = (places <= positions)[:, None, None]
        x, seen = self._embed(target, positions), []
        for layer, of_source, of_target in zip(self.decoder, source.layers, earlier, strict=True):
            x, now = layer(x, of_source, source.mask, of_target, mask)
            seen.append(now)
        return functional.linear(x, self.embedding.weight), Decoded(seen, lengths)

    def _embed(self, tokens: Tensor, positions: Tensor) -> Tensor:
        width = self.embedding.embedding_dim
        embedded = self.embedding(tokens) * math.sqrt(width)
        return self.dropout(embedded + sinusoids(positions, width).to(embedded))

    def _initialise(self) -> None:
        """Uniform as in Glorot and Bengio 2010; embeddings about as large as the sinusoids that are added to them."""
        nn.init.normal_(self.embedding.weight, std=self.embedding.embedding_dim**-0.5)
        for name, parameter in self.named_parameters():
            if name.endswith("bias"):
                nn.init.zeros_(parameter)
            elif name.endswith("to_keys_and_values.weight"):  # two layers in one
                for part in parameter.detach().chunk(2):
                    nn.init.xavier_uniform_(part)
            elif parameter.dim() == 2 and parameter is not self.embedding.weight:
                nn.init.xavier_uniform_(parameter)

    @torch.no_grad()
    def _let_tokens_through(self) -> None:
        """Has a source token that is attended to raise its own logit, from the first step on.

        Else where to look is learnt only once values mean something, and the other way round. So every part adds little
        to its input, but for the attention to the source, whose output undoes what its values did. The factors are from
        trials: experiments/translation/algorithms.
        """
        self.embedding.weight.mul_(0.5)
        for layer in cast(list[EncoderLayer | DecoderLayer], [*self.encoder, *self.decoder]):
            layer.attention.to_output.weight.mul_(0.2)
            cast(nn.Linear, layer.feed_forward[-1]).weight.mul_(0.2)
            if isinstance(layer, DecoderLayer):
                _, to_values = layer.source_attention.to_keys_and_values.weight.chunk(2)
                layer.source_attention.to_output.weight.copy_(0.5 * to_values.T)
