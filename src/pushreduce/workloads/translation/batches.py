"""Pairs of sentences in batches of nearly as many tokens each, with little padding.

Owns which pairs come together, and the form of a batch. A sample is a target token with the end of its sentence, so a
batch has fewer sentences the longer they are. What a pair takes is the length of its longer sentence.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from pushreduce.workloads.batches import Batch, Loaded, Request
from pushreduce.workloads.components.vocabulary import BEGIN, END, PADDING
from pushreduce.workloads.translation.corpus import Sentences

_NOISE = 0.1
"""Of a pair's length, by which its place among others is uncertain: who is together in a pass is not in the next."""


class BucketOrder:
    """Passes without replacement over one rank's pairs, in batches; a position is a batch's, since the last resume.

    Pairs are put in a row by length, long ones first, which is cut into pools of several batches. In a pool a pair's
    place is by how much its source is longer than its target, so that neither is padded much. Which lengths follow
    each other is the same in every pass, and so are the number of batches and their sizes; the pairs are not.

    Which pairs have had their turn in a pass follows from how many batches of which size it had. So a run that goes on
    with another `batch_size` ends its pass with the pairs that are left, in new batches.

    Args:
        rows: their numbers in the source, int64 [n].
        source_lengths: tokens with END, int64 [n].
        target_lengths: likewise.
        batch_size: tokens that either side of a batch has at most, padding included; only a pair whose source is
            longer is a batch by itself.
        seed: makes other batches in another order.
        rank: likewise.

    Raises:
        ValueError: a target is longer than `batch_size`.
    """

    stride = 1

    def __init__(
        self,
        rows: np.ndarray,
        source_lengths: np.ndarray,
        target_lengths: np.ndarray,
        batch_size: int,
        *,
        seed: int,
        rank: int,
    ) -> None:
        longest = int(target_lengths.max())
        if longest > batch_size:
            raise ValueError(
                f"--batch-size-per-rank {batch_size} is less than the {longest} tokens of the longest training target: "
                f"take {longest} or more, or prepare the text anew with a smaller --max-tokens"
            )
        self._rows = rows
        self._lengths = np.maximum(source_lengths, target_lengths)
        self._excess = source_lengths - target_lengths
        self._batch_size = batch_size
        self._seed, self._rank = seed, rank
        self._num_batches = len(_cut(-np.sort(-self._lengths), batch_size)[0])
        """Of a whole pass."""
        self._first_pass, self._num_first = 0, self._num_batches
        """The pass of position 0, and how many batches it has from there on."""
        self._had: dict[int, list[tuple[int, int]]] = {}
        """By a pass before position 0: batch sizes, and how many batches of each."""
        self._batches: tuple[int, list[np.ndarray]] = (-1, [])

    def request(self, position: int) -> Request:
        pass_number, number = self._find(position)
        if self._batches[0] != pass_number:
            self._batches = (pass_number, self._batches_of(pass_number))
        return Request(self._rows[self._batches[1][number]], None)

    def state_at(self, position: int) -> dict[str, Any]:
        pass_number, number = self._find(position)
        return {"pass": pass_number, "had": [*self._had.get(pass_number, []), (self._batch_size, number)]}

    def resume(self, state: dict[str, Any]) -> int:
        if "pass" not in state:
            raise ValueError("this checkpoint's place in the text is an earlier version's: train anew")
        self._first_pass = state["pass"]
        self._had = {self._first_pass: state["had"]}
        self._batches = (self._first_pass, self._batches_of(self._first_pass))
        self._num_first = len(self._batches[1])
        return 0

    def _find(self, position: int) -> tuple[int, int]:
        """The pass of a batch, and its number in `_batches_of` that."""
        if position < self._num_first:
            return self._first_pass, position
        whole_passes, number = divmod(position - self._num_first, self._num_batches)
        return self._first_pass + 1 + whole_passes, number

    def _batches_of(self, pass_number: int) -> list[np.ndarray]:
        """What a pass has from position 0 on: places in `rows`."""
        batches, size = [np.arange(len(self._rows))], 0
        for next_size, num_had in [*self._had.get(pass_number, []), (self._batch_size, 0)]:
            if next_size != size:
                left, size = np.sort(np.concatenate(batches)), next_size
                batches = self._make_batches(left, size, pass_number)
            batches = batches[num_had:]
        return batches

    def _make_batches(self, pairs: np.ndarray, batch_size: int, pass_number: int) -> list[np.ndarray]:
        rng = np.random.default_rng([self._seed, self._rank, pass_number])
        lengths = self._lengths[pairs]
        by_length = np.lexsort((rng.random(len(pairs)), -lengths))
        excess = self._excess[pairs] + _NOISE * lengths * rng.random(len(pairs))
        ends, pool_of_place = _cut(lengths[by_length], batch_size)
        order = by_length[np.lexsort((excess[by_length], pool_of_place))]
        batches = np.split(pairs[order], ends[:-1])
        return [batches[number] for number in rng.permutation(len(batches))]


def _cut(lengths: np.ndarray, batch_size: int) -> tuple[np.ndarray, np.ndarray]:
    """Cuts pairs of descending lengths into pools, and those into batches.

    Returns:
        Where each batch ends; the pool of every place. Both int64.
    """
    # With larger pools sentences of one batch differ more in length, with smaller ones sources from their targets more.
    batches_in_pool = max(2, round(math.sqrt(lengths.sum() / batch_size) / 4))
    ends: list[int] = []
    pool_sizes = []
    start = 0
    while start < len(lengths):
        pairs_in_batch = max(1, batch_size // int(lengths[start]))
        end = min(start + batches_in_pool * pairs_in_batch, len(lengths))
        ends += [*range(start + pairs_in_batch, end, pairs_in_batch), end]
        pool_sizes.append(end - start)
        start = end
    return np.array(ends), np.repeat(np.arange(len(pool_sizes)), pool_sizes)


def alike_in_length(lengths: np.ndarray, max_tokens: int) -> list[np.ndarray]:
    """Numbers of sentences, int64, in batches of like lengths, shortest first: padded, each has up to so many tokens.

    A sentence that is longer by itself is a batch.
    """
    batches: list[list[int]] = [[]]
    for number in np.argsort(lengths, kind="stable"):
        if batches[-1] and lengths[number] * (len(batches[-1]) + 1) > max_tokens:
            batches.append([])
        batches[-1].append(number)
    return [np.array(batch, dtype=np.int64) for batch in batches if batch]


class PairSource:
    """Pairs by their numbers, padded to the longest of a batch.

    A batch's inputs are the source, int64 [batch, S]: tokens, END, PADDING; its targets int64 [batch, T + 1]: BEGIN,
    tokens, END, PADDING. Its samples are the target's tokens with END.
    """

    def __init__(self, source: Sentences, target: Sentences) -> None:
        assert len(source) == len(target)
        self._source, self._target = source, target

    def __len__(self) -> int:
        return len(self._source)

    def __getitem__(self, request: Request) -> Loaded:
        inputs = pad([self._source[row] for row in request.rows])
        targets = functional.pad(pad([self._target[row] for row in request.rows]), (1, 0), value=BEGIN)
        num_tokens = int((targets[:, 1:] != PADDING).sum())
        return Loaded(Batch(inputs, targets, num_tokens))


def pad(sentences: Sequence[np.ndarray]) -> Tensor:
    """Sentences without special tokens as a model takes them: tokens, END, PADDING, int64 [sentences, longest + 1]."""
    lengths = np.array([len(sentence) for sentence in sentences])
    padded = np.full((len(sentences), lengths.max() + 1), PADDING, dtype=np.int64)
    padded[np.arange(padded.shape[1]) < lengths[:, None]] = np.concatenate(sentences)
    padded[np.arange(len(sentences)), lengths] = END
    return torch.from_numpy(padded)
