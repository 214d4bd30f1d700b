"""The compressed formats and their error feedback for all workers at once, in float64 NumPy.

Like `global_view.py`, it shares no code with the implementations. It computes the values that a receiver decodes, and
never their bytes.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from functools import reduce
from itertools import product
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from pushreduce.algorithms.oracles.global_view import Event, Vector, orthonormal, rounded

_ROUNDING = 1e-13
_BLOCK = 256
_SPARSE_BLOCK = 4096
_CHUNK_BYTES, _CHUNK_ELEMENTS = 2 * 1024 * 1024, 1 << 22
"""The limits of a chunk. Each chunk is split among the workers, and a part's owner keeps the error of its mean."""


class CompressedMean:
    """Averages the values of some parameters with error feedback, round after round.

    Args:
        compression: the standard spelling of a format other than "none".
        parameters: [index, *shape] for each parameter, in the order of their elements.
        seed: the initial Q of parameter i is drawn from `default_rng([seed, i])`.
        facts: the event that describes the messages. Its "keeps_zeros" says that blocks with a zero have levels of
            their own, and "decaying" lists the matrices whose decay is sent apart. Earlier releases had neither.
    """

    def __init__(
        self,
        compression: str,
        parameters: Sequence[Sequence[int]],
        num_workers: int,
        seed: int,
        facts: Event | None = None,
    ) -> None:
        self._keeps_zeros = (facts or {}).get("keeps_zeros", False)
        self._decaying = (facts or {}).get("decaying", ())
        self._places: dict[int, tuple[slice, int]] = {}  # The elements and the number of rows, by index.
        self._compression = compression
        self._matrices = []
        kind, _, rank = compression.partition(":")
        self._is_low_rank = kind == "lowrank"
        first = 0
        for index, *shape in parameters:
            rows, columns = prod(shape[:1]), prod(shape[1:])
            if self._is_low_rank and int(rank) * (rows + columns) < rows * columns:
                self._matrices.append(Projected([index, first, rows, columns], int(rank), seed, num_workers))
            self._places[index] = slice(first, first + rows * columns), rows
            first += rows * columns
        self._residuals: Vector = np.zeros((num_workers, first))
        self._weights = np.zeros(num_workers)  # The latest positive weights, which the residuals include.

    def take_decay(self, changes: Vector, weights: Vector) -> Vector:
        """Subtracts each worker's decay of `weights` [d] from its `changes` [n, d], and returns the mean decay [d].

        A matrix's factor is that of the whole row that has shrunk most, or 0 if a row is unchanged. Nothing remains of
        such a row's change. A row does not count if that decay would be more than twice the matrix's change.
        """
        decay = np.zeros_like(weights)
        for (own, rows), worker in product(map(self._places.__getitem__, self._decaying), changes):
            change = worker[own].reshape(rows, -1)
            before = weights[own].reshape(rows, -1)
            ratios = _ratio(change, before)
            is_even = before.all(axis=1) & (np.ptp(ratios, axis=1) < _ROUNDING) & (ratios[:, 0] < _ROUNDING)
            is_even &= -ratios[:, 0] * np.linalg.norm(before) <= 2 * np.linalg.norm(change)
            if is_even.any():
                factor = ratios[is_even, 0].min() * (ratios[is_even, 0].max() < -_ROUNDING)
                change -= factor * before
                change[is_even & (abs(ratios[:, 0] - factor) < _ROUNDING)] = 0.0
                decay[own] += factor * weights[own] / len(changes)
        return decay

    def _sent_elements(self, weights: Vector, unchanged: Sequence[Sequence[int]]) -> Any:
        is_sent = np.repeat((weights > 0)[:, None], self._residuals.shape[1], axis=1)
        for worker, indices in enumerate(unchanged):
            for index in indices:
                is_sent[worker, self._places[index][0]] = False
        return is_sent

    def mean(self, values: Vector, weights: Vector, unchanged: Sequence[Sequence[int]] = ()) -> Vector:
        """Returns the compressed mean of weights_i (values_i + residual_i), for `values` [n, d] and `weights` [n].

        A worker with weight 0 sends zeros and keeps its residual. So does any worker for its `unchanged` parameters.
        """
        is_sending = weights > 0
        is_sent = self._sent_elements(weights, unchanged)
        if self._is_low_rank:
            sent = values.copy()
            for matrix in self._matrices if is_sending.any() else ():
                sent[:, matrix.own] = matrix.send(
                    0, values[:, matrix.own], weights * is_sent[:, matrix.own.start]
                )
            return weights @ (is_sent * sent) / len(weights)
        for worker in np.flatnonzero(is_sending):
            self._residuals[worker] *= weights[worker] / (self._weights[worker] or weights[worker])
            self._weights[worker] = weights[worker]
        messages = weights[:, None] * values + is_sent * self._residuals
        mean, errors = compressed_mean(messages, self._compression, self._keeps_zeros)
        self._residuals = errors + ~is_sent * self._residuals
        return mean

    def keep_mixed_blocks(self, values: Vector, sends: Vector, unchanged: Sequence[Sequence[int]]) -> None:
        """Discards the residuals, except those of changed `values` [n, d] in blocks that hold several parameters."""
        owners = np.concatenate([np.full(own.stop - own.start, i) for i, (own, _) in self._places.items()])
        blocks = np.split(owners, range(_BLOCK, len(owners), _BLOCK))
        is_mixed = np.concatenate([np.full(len(block), block[0] != block[-1]) for block in blocks])
        self._residuals *= (
            is_mixed & ("bit" in self._compression) & (values != 0) & self._sent_elements(sends, unchanged)
        )

    def among_senders(
        self, values: Vector, sends: Vector, decay: float, unchanged: Sequence[Sequence[int]] = ()
    ) -> Vector:
        """Returns SparseLoCo's mean of `values` [n, d]. Only the workers with a positive entry in `sends` take part."""
        sent = np.zeros_like(values)
        is_sent = self._sent_elements(sends, unchanged)
        for worker in np.flatnonzero(sends):
            accumulated = decay * self._residuals[worker] + values[worker]
            sent[worker] = decoded(is_sent[worker] * accumulated, self._compression)
            self._residuals[worker] = accumulated - sent[worker]
        return _ratio(sent.sum(axis=0), np.count_nonzero(sent, axis=0).astype(np.float64))

    def flush(self) -> Vector:
        """Returns the mean of the residuals [d], which an uncompressed round sends, and sets them to zero."""
        mean = self._residuals.mean(axis=0)
        self._residuals[:] = 0.0
        for matrix in self._matrices:
            mean[matrix.own] = matrix.residuals.mean(axis=0).ravel()
            matrix.residuals[:] = 0.0
        return mean


class Projected:
    """Compresses one matrix for all workers to low rank, with explicit projections.

    Args:
        place: the parameter's index, its first element, and its numbers of rows and columns.
        num_slots: a round uses the bases from this many rounds earlier.
    """

    def __init__(
        self, place: Sequence[int], rank: int, seed: int, num_workers: int, num_slots: int = 1
    ) -> None:
        index, first, rows, columns = place
        self.own = slice(first, first + rows * columns)
        self.residuals: Vector = np.zeros((num_workers, rows, columns))
        right = np.random.default_rng([seed, index]).standard_normal((columns, rank))
        self._first = [np.zeros((rows, rank)), right]
        self._spans = [self._first] * num_slots

    def send(self, round_number: int, gradients: Vector, samples: Vector) -> Vector:
        """Compresses `gradients` [n, rows x columns] with error feedback. `samples` [n] weights their mean."""
        slot = round_number % len(self._spans)
        left, right = (
            orthonormal(np.where(span.any(axis=0), span, first))
            for span, first in zip(self._spans[slot], self._first, strict=True)
        )
        matrices = gradients.reshape(self.residuals.shape) + self.residuals
        mean = np.tensordot(samples / (samples.sum() or 1.0), matrices, axes=1)
        self._spans[slot] = [mean @ right, mean.T @ left]
        residuals = matrices - left @ (left.T @ matrices)
        residuals -= residuals @ right @ right.T
        self.residuals = np.where(samples[:, None, None] > 0, residuals, self.residuals)
        return (matrices - residuals).reshape(gradients.shape)


def compressed_mean(x: Vector, compression: str, keeps_zeros: bool = True) -> tuple[Vector, Vector]:
    """Returns the mean [d] of the messages `x` [n, d] and the errors [n, d], with sum_i x_i = n mean + sum_i error_i.

    Top-k averages the compressed messages. Otherwise each element has an owner, which adds the others' compressed
    values to its exact one and compresses the mean.
    """
    sent = np.stack([decoded(values, compression, keeps_zeros) for values in x])
    if compression.startswith("topk"):
        return sent.mean(axis=0), x - sent
    owned = _owners(len(x), x.shape[1], compression), np.arange(x.shape[1])
    sent[owned] = x[owned]
    total = sent.sum(axis=0)
    errors = x - sent
    mean = decoded(total / len(x), compression, keeps_zeros)
    errors[owned] = total - len(x) * mean
    return mean, errors


def _owners(num_workers: int, num_elements: int, compression: str) -> NDArray[np.int64]:
    block, block_bytes = (1, 2) if "float" in compression else (_BLOCK, _BLOCK * int(compression[0]) // 8 + 4)
    num_blocks = min(
        (_CHUNK_BYTES // num_workers - 16) // block_bytes, _CHUNK_ELEMENTS // (num_workers * block)
    )
    chunk = max(1, num_blocks) * block * num_workers
    lengths = [min(chunk, num_elements - start) for start in range(0, num_elements, chunk)]
    return np.concatenate(
        [np.arange(length) // (-(-length // (num_workers * block)) * block) for length in lengths]
    )


def decoded(x: Vector, compression: str, keeps_zeros: bool = True) -> Vector:
    """Returns the values that a receiver decodes from the message for `x` [d]."""
    kind, _, option = compression.partition(":")
    if "float" in kind:
        return rounded(x, kind)
    size = _SPARSE_BLOCK if kind == "topk" else _BLOCK
    blocks = np.pad(x, (0, -len(x) % size)).reshape(-1, size)
    if kind == "topk":
        return _largest(blocks, float(option)).ravel()[: len(x)]
    rotation = _rotation() if option else np.eye(size)
    levels, scales = _quantised(blocks @ rotation, int(kind[0]))
    result = levels @ rotation.T * _as_float32(scales / (size if option else 1))
    smallest = np.pad(abs(x), (0, -len(x) % size), constant_values=np.inf).reshape(-1, size).min(axis=1)
    has_zero = keeps_zeros & (smallest <= abs(blocks).max(axis=1) / 2**40)
    result[has_zero] = _with_zero_level(blocks[has_zero], int(kind[0]))
    return result.ravel()[: len(x)]


def _with_zero_level(blocks: Vector, bits: int) -> Vector:
    """Returns the decoded blocks. Below 3 bits, all large values get one magnitude, and the others become zero."""
    if bits >= 4:
        levels, scales = _quantised(blocks, bits)
        return levels * _as_float32(scales)

    def total(values: Vector) -> Vector:
        return values.sum(axis=1, keepdims=True)

    if bits == 3:
        levels = np.clip(np.rint(_ratio(blocks * total(abs(blocks)), 0.6 * total(blocks**2))), -3, 3)
        return levels * _as_float32(_ratio(total(levels * blocks), total(levels**2)))
    signs = np.sign(blocks) * (abs(blocks) > _ratio(total(blocks**2), 2 * total(abs(blocks))))
    is_falling = total(blocks * abs(blocks)) < 0
    if bits == 1:  # Only the sign with more energy is sent.
        signs *= (signs < 0) == is_falling
    scales = _ratio(total(signs * blocks), total(abs(signs))).astype(np.float32)
    if bits == 1:
        scales = (scales.view(np.int32) // 2 * 2 + is_falling).view(np.float32)
    return signs * scales


def _quantised(blocks: Vector, bits: int) -> tuple[Vector, Vector]:
    """Returns the levels, and the scale of each block that fits them best."""
    if bits >= 4:  # The levels are the whole numbers up to the largest.
        largest = 2 ** (bits - 1) - 1
        levels = np.rint(_ratio(blocks, abs(blocks).max(axis=1, keepdims=True) / largest) + largest) - largest
    else:  # The levels are the odd numbers up to the largest.
        largest = 2**bits - 1
        steps = _ratio(blocks, (0.75 if bits == 3 else 1.25) * abs(blocks).mean(axis=1, keepdims=True))
        levels = 2 * np.clip(np.rint(steps + largest / 2), 0, largest) - largest
    return levels, _ratio(
        (levels * blocks).sum(axis=1, keepdims=True), (levels**2).sum(axis=1, keepdims=True)
    )


def _largest(blocks: Vector, fraction: float) -> Vector:
    """Keeps an even number of each block's largest values, at levels from -7 to 7."""
    num_kept = 2 * max(1, round(fraction * _SPARSE_BLOCK / 2))
    is_kept = np.argsort(np.argsort(-abs(blocks), axis=1), axis=1) < num_kept
    scales = _as_float32(abs(blocks).max(axis=1, keepdims=True) / 7)
    return is_kept * np.rint(_ratio(blocks, scales)) * scales


def _rotation() -> Vector:
    """Returns D H, with Sylvester's Hadamard matrix H and the format's fixed random signs D."""
    generator = random.Random(0)
    signs = np.array([2.0 * generator.getrandbits(1) - 1 for _ in range(_BLOCK)])
    return signs[:, None] * reduce(np.kron, [np.array([[1.0, 1.0], [1.0, -1.0]])] * 8)


def _ratio(numerator: Vector, denominator: Vector) -> Vector:
    """Divides, where 0 / 0 is 0."""
    return numerator / np.where(denominator == 0, 1.0, denominator)


def _as_float32(x: Vector) -> Vector:
    return x.astype(np.float32).astype(np.float64)
