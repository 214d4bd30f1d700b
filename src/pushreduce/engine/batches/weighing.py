"""Gives each backward pass of a script the weight that this rank's part has in the whole batch."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from pushreduce import patches, torch_private
from pushreduce.algorithms.base.local_update import without_gradients
from pushreduce.communication.interface.errors import UsageError
from pushreduce.engine.batches.loss_terms import Kind, Term
from pushreduce.engine.uncompiled import uncompiled

RunPass = Callable[[], None]
Weigher = Callable[[torch.Tensor | None, RunPass], None]

_weigher: ContextVar[Weigher | None] = ContextVar("weigher", default=None)
"""Simulated ranks share a process, but not a context."""
_NUM_EQUAL_COUNTS = 6
"""A count of tokens is not the same by chance in this many further passes."""
_MARK_AS_MEAN = "loss = pushreduce.mark_loss(loss, n), with the number of samples or tokens"


def send_passes_to(weigher: Weigher) -> None:
    """Makes the following calls of `backward()` go through a function that takes the loss and runs the pass."""
    patches.install("torch.autograd:backward", _backward, in_all_modules=False)
    _weigher.set(weigher)


def stop_sending_passes_to(weigher: Weigher) -> None:
    if _weigher.get() == weigher:
        _weigher.set(None)


@uncompiled
def _backward(original: Callable[..., None], tensors: Any, *arguments: Any, **keywords: Any) -> None:
    run = partial(original, tensors, *arguments, **keywords)
    weigher = _weigher.get()
    # Activation checkpointing nests passes.
    if weigher is None or torch_private.current_backward_pass() != -1:
        run()
    else:
        weigher(tensors if isinstance(tensors, torch.Tensor) else None, run)


class Part(NamedTuple):
    """This rank's part of one batch."""

    num_rows: int
    rows_of_batch: int
    num_copies: int = 1
    """The number of ranks that compute the same rows, because the batch is too small to divide."""
    checksum: str = ""
    """It describes the whole batch."""


class Divisors(NamedTuple):
    """What a rank tells the others about one backward pass. Each list has an entry for every term."""

    num_rows: int
    values: list[float]
    net_values: list[float]
    sizes: list[int]
    are_counts: list[bool]
    are_rows: list[bool]
    """Whether the divisor has always been a multiple of the rows, and not a tensor."""
    terms_per_row: int
    """It is 0 unless the script seems to take the mean of a separate loss for each of its samples."""


class ExactWeights:
    """The weights that make the sum of the ranks' gradients that of one machine.

    It remembers a term by the number of terms and its index.
    """

    def __init__(self) -> None:
        self._counts: set[tuple[int, int]] = set()
        """The terms whose divisor has differed between ranks, so that it is not a constant."""
        self._not_of_rows: set[tuple[int, int]] = set()

    def describe(self, terms: Sequence[Term], num_rows: int) -> Divisors:
        net_values = [each.net_divisor for each in terms]
        # Multipliers of several terms say how those are mixed, which may differ between ranks as it does in mixup.
        values = net_values if len(terms) == 1 else [each.divisor for each in terms]
        by_key = {(len(terms), index): each for index, each in enumerate(terms)}
        for key, term in by_key.items():
            is_of_rows = term.kind is Kind.REDUCED and term.divisor > 0 and term.divisor % num_rows == 0
            if term.multiplier and not is_of_rows:
                self._not_of_rows.add(key)
        per_row, rest = divmod(len(terms), num_rows)
        are_alike = len({(each.multiplier, len(each.divisors)) for each in terms}) <= per_row
        is_per_row = not rest and are_alike and all(num_rows in each.divisors[:-1] for each in terms)
        return Divisors(
            num_rows,
            values,
            net_values,
            [each.size for each in terms],
            [term.kind is Kind.COUNTED or key in self._counts for key, term in by_key.items()],
            [key not in self._not_of_rows for key in by_key],
            per_row if is_per_row else 0,
        )

    def of_terms(
        self, terms: Sequence[Term], part: Part, own: Divisors, others: Collection[Divisors]
    ) -> list[float | None]:
        """Returns each term's weight, or None where its divisor says nothing about the part."""
        if not any(own.values):
            return [0.0] * len(terms)
        told = [own, *(each for each in others if any(each.values))]
        is_per_row = own.terms_per_row and all(each.terms_per_row == own.terms_per_row for each in told)
        is_per_row = is_per_row and any(each.num_rows > 1 for each in told)
        have_same_terms = all(len(each.values) == len(terms) for each in told)
        if not (is_per_row or have_same_terms):
            warnings.warn(
                "the ranks' losses have different terms, so each part counts by its samples: compute every term on "
                "all ranks, even if it is a mean over nothing",
                stacklevel=1,
            )
        weights: list[float | None] = []
        for index, term in enumerate(terms):
            if term.kind is Kind.SUM:
                weights.append(1 / part.num_copies)
            elif is_per_row or not have_same_terms:
                weights.append(None if term.divisor else 0.0)
            elif len(told) <= len(others) and all(all(each.are_rows) for each in (own, *others)):
                # A mean over all rows also counts those of a rank whose loss is a placeholder of zero.
                weights.append(own.num_rows / sum(each.num_rows for each in (own, *others)))
            else:
                weights.append(self._share_of_divisor(term, index, told))
        return weights

    def _share_of_divisor(self, term: Term, index: int, told: list[Divisors]) -> float | None:
        values = [each.values[index] for each in told]
        net_per_row = [each.net_values[index] / each.num_rows for each in told]
        has_other_sizes = len({each.sizes[index] for each in told}) > 1
        if not _are_equal(values) or (term.kind is Kind.DIVIDED and has_other_sizes):
            self._counts.add((len(told[0].values), index))
        elif len(told) > 1 and not any(each.are_counts[index] for each in told):
            return None
        if _are_equal(net_per_row) and net_per_row[0]:  # The multiplier has made it a mean over the rows.
            values = [each.num_rows for each in told]
        return values[0] / sum(values) if sum(values) > 0 else None


def _are_equal(values: Sequence[float]) -> bool:
    # A script may compute its factors in float32.
    return math.isclose(min(values), max(values), rel_tol=1e-6)


def local_weights(terms: Sequence[Term], part: Part) -> list[float]:
    """Returns the weights that make this rank's gradient an estimate of the whole batch's, for a local step."""
    of_sum = part.rows_of_batch / part.num_rows
    return [of_sum if each.kind is Kind.SUM else float(each.divisor > 0) for each in terms]


@contextmanager
def weighing_terms(loss: torch.Tensor, terms: Sequence[Term], weights: Sequence[float]) -> Iterator[None]:
    """Surrounds a backward pass, and multiplies the gradient of each term of its loss."""

    def weigh_input(index: int, weight: float, gradients: tuple[Any, ...], _: object) -> tuple[Any, ...]:
        return *gradients[:index], _weighted(weight, gradients[index]), *gradients[index + 1 :]

    with ExitStack() as hooks:
        for term, weight in zip(terms, weights, strict=True):
            if weight == 1.0:
                continue
            if term.parent is None:
                hooks.enter_context(loss.register_hook(partial(_weighted, weight)))
            else:
                hooks.enter_context(term.parent.register_hook(partial(weigh_input, term.index, weight)))
        yield


def _weighted(weight: float, gradient: torch.Tensor | None) -> torch.Tensor | None:
    if gradient is None:
        return None
    return gradient * weight if weight else torch.zeros_like(gradient)  # A mean over nothing is not finite.


def gradients_of_pass(parameters: Sequence[nn.Parameter], run: RunPass) -> dict[nn.Parameter, torch.Tensor]:
    """Runs a backward pass, and returns its gradients instead of adding them to `.grad`."""
    with without_gradients(parameters):
        run()
        return {each: each.grad for each in parameters if each.grad is not None}


@torch.no_grad()
def add_gradients(gradients: dict[nn.Parameter, torch.Tensor], weight: float) -> None:
    """Adds a multiple of the result of `gradients_of_pass` to `.grad`."""
    if gradients and not weight:
        torch_private.foreach_zero_(list(gradients.values()))
    elif gradients and weight != 1.0:
        torch_private.foreach_mul_(list(gradients.values()), weight)
    for parameter, gradient in gradients.items():
        if parameter.grad is None:
            parameter.grad = gradient
        else:
            parameter.grad.add_(gradient)


def _is_normalised(term: Term, earlier: Term) -> bool:
    """Returns whether two values of a term show that it is no plain sum. A scheduled multiplier does not show that."""
    if term.kind in (Kind.SUM, Kind.UNKNOWN):
        return True
    if _are_equal([term.net_divisor, earlier.net_divisor]):
        return False
    follows_size = _are_equal([term.net_divisor * earlier.size, earlier.net_divisor * term.size])
    return follows_size or term.divisor != earlier.divisor


def _looks_like_sum(term: Term, num_rows: int) -> bool:
    """Returns whether it has some numbers for each row, but no divisor that could be their count."""
    has_count = any(each and each % num_rows == 0 and term.size % each == 0 for each in term.divisors)
    return term.kind is Kind.REDUCED and term.size % num_rows == 0 and not (has_count or term.is_of_weights)


class UnclearLoss:
    """The messages for a loss whose graph does not tell how to weigh it.

    A sum over the samples looks like one over features or weights. It shows by growing with the part, while its
    divisor stays the same. The script may still have normalised the summands, so only it can say which is meant.

    Args:
        is_strict: Whether such a sum is an error. Scripts with `divide_batches=True` only get a warning.
    """

    def __init__(self, *, is_strict: bool) -> None:
        self._is_strict = is_strict
        self._first_rows: int | None = None
        self._num_parts = 0
        self._num_passes = 0
        self._last_pass = math.inf
        """The pass by which the script has trained on parts of two sizes, however far it reads ahead."""
        self._first: list[Term] = []
        self._has_other_terms = False
        self._shaped_like_sums: set[int] = set()
        self._resized: set[int] = set()
        self._normalised: set[int] = set()

    def add_part(self, part: Part) -> None:
        self._num_parts += 1
        self._first_rows = self._first_rows or part.num_rows
        if part.num_rows != self._first_rows:
            self._last_pass = min(self._last_pass, self._num_parts)

    def add_pass(self, terms: Sequence[Term]) -> None:
        self._num_passes += 1
        if not self._first:
            self._first = [replace(each, parent=None) for each in terms]
            rows = self._first_rows or 1
            self._shaped_like_sums = {
                index for index, each in enumerate(terms) if _looks_like_sum(each, rows)
            }
            self._warn_of_unknown(terms)
        has_tensor = any(each.kind is Kind.DIVIDED for each in self._first)
        last_pass = self._last_pass + (_NUM_EQUAL_COUNTS if has_tensor else 0)
        if self._num_passes > last_pass:
            return
        self._has_other_terms |= len(terms) != len(self._first)
        for index, (term, first) in enumerate(zip(terms, self._first, strict=False)):
            if (term.size, term.divisor) != (first.size, first.divisor):
                self._resized.add(index)
            if _is_normalised(term, first):
                self._normalised.add(index)
        is_sum = self._resized - self._normalised or (self._has_other_terms and not self._normalised)
        if self._num_passes == last_pass and is_sum:
            self._report_sum(is_certain=True)

    def check_equal_parts(self) -> None:
        """Judges the terms by their shapes, because parts that stay equal would never reveal a sum."""
        if self._num_passes < _NUM_EQUAL_COUNTS or self._last_pass < math.inf:
            return
        if self._shaped_like_sums - self._normalised:
            self._shaped_like_sums.clear()
            self._report_sum(is_certain=False)

    def _warn_of_unknown(self, terms: Sequence[Term]) -> None:
        if operations := [each.operation for each in terms if each.kind is Kind.UNKNOWN]:
            warnings.warn(
                f"the loss comes from {operations[0]}, which does not show what it is a mean over, so each rank's "
                f"part counts by its samples: to confirm or change that, add {_MARK_AS_MEAN}",
                stacklevel=1,
            )

    def _report_sum(self, *, is_certain: bool) -> None:
        message = (
            "the loss, or a term of it, adds up the samples without dividing by their number, but each rank has only "
            'a part of the batch: add loss = pushreduce.mark_loss(loss, "sum") for that term, and divide it later '
            f"only by a count of all ranks. If it is a mean after all, or does not depend on the samples, "
            f"add {_MARK_AS_MEAN}"
        )
        if self._is_strict and is_certain:
            raise UsageError(message)
        warnings.warn(message, stacklevel=1)
