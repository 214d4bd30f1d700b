"""Beam search: for many sentences at once, each as if it were alone, while others wait for their places.

At every step a sentence goes on with as many of its likeliest beginnings as it has places. One that ends closes its
place (Sutskever et al. 2014), so that a single place is greedy search. Of those that have ended, the one with the best
score is the translation: its log-probability, divided by the length penalty of Wu et al. 2016, equation 14.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from pushreduce.workloads.components.loss import at_least_float32
from pushreduce.workloads.components.vocabulary import BEGIN, END, PADDING
from pushreduce.workloads.translation.model import Transformer

_NEVER = -float("inf")
_ROWS_OF_TABLE = 64
"""At most, where the size of the vocabulary can be divided by them: most are a multiple of 1000."""


class Hypothesis(NamedTuple):
    tokens: list[int]
    """Without special ones."""
    score: float


class _InFlight(NamedTuple):
    """Sentences that are being searched, n of them, and their places."""

    numbers: Tensor
    """In the source, int64 [n]."""
    num_open: Tensor
    """Places that are not closed, int64 [n, 1]."""
    log_probabilities: Tensor
    """Of what stands in each place, float64 [n, places]."""
    newest: Tensor
    """Tokens, int64 [n, places]."""
    prefixes: Tensor
    """All tokens, int64 [n, places, steps], then END."""

    def select(self, rows: Tensor) -> _InFlight:
        return _InFlight(*(each[rows] for each in self))

    def followed_by(self, others: _InFlight) -> _InFlight:
        return _InFlight(*(torch.cat(both) for both in zip(self, others, strict=True)))


@torch.no_grad()
def beam_search(
    model: Transformer,
    source: Tensor,
    *,
    beam_size: int,
    length_penalty: float,
    max_extra_tokens: int,
    num_at_once: int | None = None,
) -> list[Hypothesis]:
    """The translation of every source sentence, as `model`, which is in evaluation mode, finds it.

    Args:
        source: int64 [sentences, S], each with END, then PADDING.
        beam_size: places of a sentence; 1: greedy search.
        length_penalty: the exponent of the penalty, not below 0; the larger, the better longer translations score.
        max_extra_tokens: by how many a translation may be longer than its source.
        num_at_once: sentences that are searched at a time: when one is done, the next takes its places. None: all.
    """
    assert not model.training
    num_sentences, device = len(source), source.device
    num_at_once = num_at_once or num_sentences
    longest = (source != PADDING).sum(dim=1) - 1 + max_extra_tokens
    num_steps = int(longest.max()) + 1  # the end is one
    penalties = ((5 + torch.arange(num_steps + 1, dtype=torch.float64, device=device)) / 6) ** length_penalty
    best_scores = torch.full((num_sentences,), _NEVER, dtype=torch.float64, device=device)
    best_tokens = torch.full((num_sentences, num_steps), END, device=device)

    everything = model.encode(source)
    num_begun = min(num_at_once, num_sentences)
    searches = _begin(torch.arange(num_begun, device=device), beam_size, num_steps)
    encoded, seen = everything.select(searches.numbers), None
    while True:
        numbers, num_open, log_probabilities, newest, prefixes = searches
        logits, seen = model.decode(newest.view(-1, 1), encoded, seen)
        lengths = seen.lengths[::beam_size]
        must_end = longest[numbers] < lengths
        gains, tokens = _likeliest_tokens(logits.view(len(numbers), beam_size, -1), must_end, beam_size)
        log_probabilities, chosen = (log_probabilities[..., None] + gains).flatten(1).topk(beam_size)
        log_probabilities.masked_fill_(torch.arange(beam_size, device=device) >= num_open, _NEVER)
        parents, newest = chosen // gains.shape[-1], tokens.flatten(1).gather(1, chosen)
        prefixes = prefixes.gather(1, parents[..., None].expand_as(prefixes))
        prefixes.scatter_(2, (lengths - 1)[:, None, None].expand(-1, beam_size, 1), newest[..., None])

        has_ended = (newest == END) & (log_probabilities > _NEVER)
        scores = log_probabilities / penalties[lengths, None]
        score, place = scores.masked_fill(~has_ended, _NEVER).max(dim=1)
        is_better = score > best_scores[numbers]
        best_scores[numbers[is_better]] = score[is_better]
        best_tokens[numbers[is_better]] = prefixes[is_better, place[is_better]]
        num_open = num_open - has_ended.sum(dim=1, keepdim=True)
        log_probabilities.masked_fill_(has_ended, _NEVER)
        searches = _InFlight(numbers, num_open, log_probabilities, newest, prefixes)

        # No log-probability rises and no penalty falls: better than this a sentence will not get.
        bound = log_probabilities.max(dim=1).values / penalties[longest[numbers] + 1]
        rows = torch.nonzero(bound > best_scores[numbers])[:, 0]
        if len(rows) == len(numbers) and beam_size == 1:
            continue  # all is in its place
        num_new = min(num_at_once - len(rows), num_sentences - num_begun)
        if len(rows) + num_new == 0:
            break
        seen = seen.select((rows[:, None] * beam_size + parents[rows]).flatten(), num_new * beam_size)
        if len(rows) < len(numbers):
            new = torch.arange(num_begun, num_begun + num_new, device=device)
            searches = searches.select(rows).followed_by(_begin(new, beam_size, num_steps))
            encoded = everything.select(searches.numbers)
            num_begun += num_new
    return [
        Hypothesis(tokens[: tokens.index(END)], score)
        for tokens, score in zip(best_tokens.tolist(), best_scores.tolist(), strict=True)
    ]


def _begin(numbers: Tensor, beam_size: int, num_steps: int) -> _InFlight:
    n, device = len(numbers), numbers.device
    log_probabilities = torch.full((n, beam_size), _NEVER, dtype=torch.float64, device=device)
    log_probabilities[:, 0] = 0.0  # the others would be the same
    return _InFlight(
        numbers=numbers,
        num_open=torch.full((n, 1), beam_size, device=device),
        log_probabilities=log_probabilities,
        newest=torch.full((n, beam_size), BEGIN, device=device),
        prefixes=torch.full((n, beam_size, num_steps), END, device=device),
    )


def _likeliest_tokens(logits: Tensor, must_end: Tensor, number: int) -> tuple[Tensor, Tensor]:
    """Log-probabilities and numbers of so many next tokens (or all) after each prefix, [sentences, places, number].

    Args:
        logits: [sentences, places, vocabulary].
        must_end: of these sentences only END can follow, bool [sentences].
    """
    log_probabilities = at_least_float32(logits).log_softmax(dim=-1)
    end = log_probabilities[..., END, None].clone()
    log_probabilities[..., [PADDING, BEGIN]] = _NEVER
    gains, tokens = _largest(log_probabilities, min(number, logits.shape[-1]))
    only_end = functional.pad(end, (0, gains.shape[-1] - 1), value=_NEVER)
    is_over = must_end[:, None, None]
    return torch.where(is_over, only_end, gains), tokens.masked_fill(is_over, END)


def _largest(x: Tensor, number: int) -> tuple[Tensor, Tensor]:
    """`x.topk(number)`, which takes several times as long over a vocabulary: it goes through it value by value.

    Seen as a table, the largest values stand in the columns with the largest maxima, and those are found many at once.
    """
    table = x.unflatten(-1, (math.gcd(x.shape[-1], _ROWS_OF_TABLE), -1))
    num_rows, num_columns = table.shape[-2:]
    columns = table.amax(dim=-2).topk(min(number, num_columns)).indices
    candidates = table.gather(-1, columns[..., None, :].expand(*x.shape[:-1], num_rows, -1))
    values, places = candidates.flatten(-2).topk(number)
    row, column = places // columns.shape[-1], columns.gather(-1, places % columns.shape[-1])
    return values, row * num_columns + column
