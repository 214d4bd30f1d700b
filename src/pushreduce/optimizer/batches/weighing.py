"""Gives each backward pass of a script the weight that this rank's local batch has in the whole batch.

A `Term` of a loss is its `multiplier` times a sum of `size` numbers, over its `divisor`. Its `kind` says
what the autograd graph shows about the divisor:

- `COUNTED`: It is known to count the data, as that of `cross_entropy` does.
- `DIVIDED`: It is a tensor, and so a count unless it never changes.
- `REDUCED`: The term is a mean or a sum, but perhaps over features, so the divisor may be a constant.
- `SUM`: The script has marked the term as a sum over the samples, with `mark_loss`.
- `UNKNOWN`: The term comes from an operation that does not show how it was reduced.

`send_passes_to` intercepts `backward()`, and `loss_terms.py` splits the loss into terms, each a sum over a divisor.
`ExactWeights` or `local_weights` finds a weight for each term. `weighing_terms` applies the weights during the backward
pass, or `add_gradients` applies a single one after it. `UnclearLoss` tells the user of a loss that cannot be weighed.
"""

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
from pushreduce.optimizer.batches.loss_terms import DivisorKind, Term
from pushreduce.uncompiled import uncompiled

RunBackward = Callable[[], None]
"""A function that runs the backward pass that the script has asked for."""
Weigher = Callable[[torch.Tensor | None, RunBackward], None]
"""Takes the loss, or None if that is not a single tensor, and runs the backward pass with its weights."""

_weigher: ContextVar[Weigher | None] = ContextVar("weigher", default=None)
"""Where this rank's `backward()` goes. It is a context variable, because simulated ranks share a process."""
_NUM_EQUAL_COUNTS = 6
"""The number of backward passes after which an unchanged divisor is taken for a constant, not a count of tokens."""
_MARK_AS_MEAN = "loss = pushreduce.mark_loss(loss, n), with the number of samples or tokens"


def send_passes_to(weigher: Weigher) -> None:
    """Sends the following calls of `backward()` to a function that takes the loss and runs the backward pass."""
    patches.install("torch.autograd:backward", _backward, in_all_modules=False)
    _weigher.set(weigher)


def stop_sending_passes_to(weigher: Weigher) -> None:
    """Undoes `send_passes_to`, unless another function has taken over since."""
    # Each access to a bound method makes a new object, so `is` would not do.
    if _weigher.get() == weigher:
        _weigher.set(None)


@uncompiled
def _backward(original: Callable[..., None], tensors: Any, *arguments: Any, **keywords: Any) -> None:
    """Replaces `torch.autograd.backward`, and sends each outermost pass to the current weigher."""
    run = partial(original, tensors, *arguments, **keywords)
    weigher = _weigher.get()
    # Activation checkpointing nests passes. Outside any pass, the current one is -1.
    if weigher is None or torch_private.current_backward_pass() != -1:
        run()
    else:
        weigher(tensors if isinstance(tensors, torch.Tensor) else None, run)


class LocalBatchInfo(NamedTuple):
    """This rank's part of one batch."""

    num_rows: int
    rows_of_batch: int
    """The rows of the whole batch."""
    num_copies: int = 1
    """The number of ranks that compute the same rows, because the batch is too small to divide."""
    checksum: str = ""
    """A checksum of the undivided data, by which the ranks check that they draw the same batches."""


class Divisors(NamedTuple):
    """What a rank tells the others about one backward pass. Each list has an entry for every term."""

    num_rows: int
    values: list[float]
    """Each term's divisor, or the net divisor if the loss has only one term. It is 0 for a mean over nothing."""
    net_values: list[float]
    """Each term's divisor over its multiplier."""
    sizes: list[int]
    """How many numbers each term adds up."""
    are_counts: list[bool]
    """Whether each divisor is known to count the data, and so is no constant."""
    are_rows: list[bool]
    """Whether each divisor has always been a multiple of the rows, and not a tensor."""
    terms_per_row: int
    """The number of terms for each row if the script seems to average a separate loss for each sample, or else 0."""
    has_own_counts: bool
    """Whether a loss with so many terms has ever had a mean over something other than all its rows."""
    last_pass_scale: float = 0.0
    """The scale of the loss if the rank expects this pass to be its step's last one, and otherwise 0."""


class ExactWeights:
    """Finds the weights that make the sum of the ranks' gradients that of one machine.

    For each backward pass, every rank calls `describe`, sends the result to the others, and gives theirs to `of_terms`.

    For example, two ranks have 6 and 2 rows, with 30 and 20 tokens. A term that is a mean over tokens gets the weights
    0.6 and 0.4, and a mean over rows gets 0.75 and 0.25. A term that is marked as a sum gets 1 on both.

    Each backward pass has a new graph, so a term is recognised by a key: the number of terms in its loss, and its
    index.
    """

    def __init__(self) -> None:
        self._counts: set[tuple[int, int]] = set()
        """The terms whose divisor has turned out to count the data, so that it is not a constant."""
        self._not_of_rows: set[tuple[int, int]] = set()
        """The terms whose divisor has at some time been a tensor, or no multiple of the rows."""
        self._with_own_counts: set[int] = set()
        """The numbers of terms of the losses that have had a mean over something other than all rows."""

    def describe(self, terms: Sequence[Term], num_rows: int) -> Divisors:
        """Returns what the other ranks need to know about this rank's loss over `num_rows` rows.

        It also adds to its records, so the result depends on the earlier passes.
        """
        net_values = [term.net_divisor for term in terms]
        # With several terms, the multipliers are left out. They mix the terms, and may differ by rank, as in mixup.
        values = net_values if len(terms) == 1 else [term.divisor for term in terms]
        by_key = {(len(terms), index): term for index, term in enumerate(terms)}
        for key, term in by_key.items():
            is_of_rows = (
                term.kind is DivisorKind.REDUCED and term.divisor > 0 and term.divisor % num_rows == 0
            )
            # A term with a multiplier of 0 adds nothing to this backward pass, so it is not judged.
            if term.multiplier and not is_of_rows:
                self._not_of_rows.add(key)
        if len(terms) not in self._with_own_counts and any(_has_own_count(term, num_rows) for term in terms):
            self._with_own_counts.add(len(terms))
        return Divisors(
            num_rows=num_rows,
            values=values,
            net_values=net_values,
            sizes=[term.size for term in terms],
            are_counts=[
                term.kind is DivisorKind.COUNTED or key in self._counts for key, term in by_key.items()
            ],
            are_rows=[key not in self._not_of_rows for key in by_key],
            terms_per_row=_terms_per_row(terms, num_rows),
            has_own_counts=len(terms) in self._with_own_counts,
        )

    def of_terms(
        self, terms: Sequence[Term], local_batch: LocalBatchInfo, own: Divisors, others: Collection[Divisors]
    ) -> list[float | None]:
        """Returns each term's weight, or None where the divisors cannot tell it and the caller must choose one.

        All weights are 0 if this rank's loss is a mean over nothing.

        Args:
            own: This rank's result of `describe`. `others` has those of the other ranks.
        """
        if not any(own.values):
            return [0.0] * len(terms)
        all_ranks = [own, *others]
        # A loss is empty if all its terms are means over nothing, as for a local batch without labels.
        contributors = [of_rank for of_rank in all_ranks if any(of_rank.values)]
        has_empty_loss = len(contributors) < len(all_ranks)
        # A script that averages a separate loss for each row has more terms on a rank with more rows.
        is_per_row = (
            own.terms_per_row > 0
            and all(contributor.terms_per_row == own.terms_per_row for contributor in contributors)
            and any(contributor.num_rows > 1 for contributor in contributors)
        )
        have_same_terms = all(len(contributor.values) == len(terms) for contributor in contributors)
        weights: list[float | None] = []
        for index, term in enumerate(terms):
            if term.kind is DivisorKind.SUM:
                # The ranks' sums add up to the batch's, except that copies of a local batch must count only once.
                weights.append(1 / local_batch.num_copies)
            elif is_per_row or not have_same_terms:
                # The term has no counterpart on the other ranks, so their divisors cannot be added up.
                weights.append(None if term.divisor else 0.0)
            elif has_empty_loss and all(all(of_rank.are_rows) for of_rank in all_ranks):
                # A mean over all rows also counts those of a rank whose loss is a placeholder of zero.
                weights.append(own.num_rows / sum(of_rank.num_rows for of_rank in all_ranks))
            else:
                weights.append(self._share_of_divisor(term, index, contributors))
        return weights

    def _share_of_divisor(self, term: Term, index: int, contributors: list[Divisors]) -> float | None:
        """Returns this rank's share of the sum of a term's divisors, or None if that is 0 or they may be a constant.

        It also records in `_counts` a term whose divisor turns out to count the data.

        Args:
            contributors: The divisors of the ranks whose loss is not empty, with this rank's first.
        """
        own = contributors[0]
        divisors = [contributor.values[index] for contributor in contributors]
        net_per_row = [contributor.net_values[index] / contributor.num_rows for contributor in contributors]
        has_other_sizes = len({contributor.sizes[index] for contributor in contributors}) > 1
        # A divisor is taken for a count if it differs between the ranks, or if it is a tensor and the ranks'
        # sums have different sizes.
        if not _are_equal(divisors) or (term.kind is DivisorKind.DIVIDED and has_other_sizes):
            num_terms = len(own.values)
            self._counts.add((num_terms, index))
        elif len(contributors) > 1 and not any(contributor.are_counts[index] for contributor in contributors):
            return None  # Equal divisors may be a constant, which says nothing about the local batches.
        # If the net divisor is in proportion to the rows on all ranks, the term is a mean over the rows. That
        # also covers a script that multiplies a sum by 1 / rows.
        if _are_equal(net_per_row) and net_per_row[0]:
            own_value: float = own.num_rows
            total: float = sum(contributor.num_rows for contributor in contributors)
        else:
            own_value = own.values[index]
            total = sum(divisors)
        return own_value / total if total > 0 else None


def have_unmatched_terms(all_ranks: Sequence[Divisors]) -> bool:
    """Returns whether the ranks' losses have different terms, for which their shares of the rows are wrong weights."""
    contributors = [of_rank for of_rank in all_ranks if any(of_rank.values)]
    have_same_terms = len({len(contributor.values) for contributor in contributors}) <= 1
    return not have_same_terms and any(contributor.has_own_counts for contributor in contributors)


def _has_own_count(term: Term, num_rows: int) -> bool:
    """Returns whether a term is a mean over tokens or selected rows. A sum or a penalty on the weights is none."""
    is_mean = term.kind not in (DivisorKind.SUM, DivisorKind.UNKNOWN) and bool(term.divisors)
    return is_mean and term.divisor % num_rows != 0 and not term.is_of_weights


def _terms_per_row(terms: Sequence[Term], num_rows: int) -> int:
    """Returns the terms for each row of a loss such as `sum(loss_of(row) for row in rows) / len(rows)`, or else 0."""
    per_row, rest = divmod(len(terms), num_rows)
    # If every row has the same loss function, there are at most `per_row` kinds of terms.
    are_alike = len({(term.multiplier, len(term.divisors)) for term in terms}) <= per_row
    # A term's last divisor belongs to its own reduction, so the division by the rows must come before it.
    are_divided_by_rows = all(num_rows in term.divisors[:-1] for term in terms)
    return per_row if rest == 0 and are_alike and are_divided_by_rows else 0


def _are_equal(values: Sequence[float]) -> bool:
    """Returns whether the values are equal within the precision of float32, in which a script may compute them."""
    return math.isclose(min(values), max(values), rel_tol=1e-6)


def local_weights(terms: Sequence[Term], local_batch: LocalBatchInfo) -> list[float]:
    """Returns the weights that make this rank's gradient an estimate of the whole batch's, for a local step.

    For 8 rows of a batch of 32, a sum gets the weight 4. A mean gets 1, or 0 if it is a mean over nothing.
    """
    weights = []
    for term in terms:
        if term.kind is DivisorKind.SUM:
            weights.append(local_batch.rows_of_batch / local_batch.num_rows)
        else:
            weights.append(1.0 if term.divisor > 0 else 0.0)
    return weights


@contextmanager
def weighing_terms(loss: torch.Tensor, terms: Sequence[Term], weights: Sequence[float]) -> Iterator[None]:
    """Surrounds a backward pass, and multiplies the gradient of each term of its loss by that term's weight.

    A term is input number `term.index` of the autograd node `term.parent`, so a hook on that node can scale
    its gradient. A term without a parent is the loss itself.
    """

    def weigh_input(index: int, weight: float, gradients: tuple[Any, ...], _: object) -> tuple[Any, ...]:
        """Returns the gradients of a node's inputs, with the one at `index` multiplied by `weight`."""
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
    """Returns the gradient times the weight, or zeros for a weight of 0."""
    if gradient is None:
        return None
    # The gradient of a mean over nothing may not be finite, and multiplying that by 0 would give NaN.
    return gradient * weight if weight else torch.zeros_like(gradient)


def gradients_of_pass(
    parameters: Sequence[nn.Parameter], run: RunBackward
) -> dict[nn.Parameter, torch.Tensor]:
    """Runs a backward pass, and returns its gradients instead of adding them to `.grad`."""
    with without_gradients(parameters):
        run()
        return {parameter: parameter.grad for parameter in parameters if parameter.grad is not None}


@torch.no_grad()
def add_gradients(gradients: dict[nn.Parameter, torch.Tensor], weight: float) -> None:
    """Adds `weight` times the result of `gradients_of_pass` to `.grad`. It scales that result in place."""
    # As in `_weighted`, a weight of 0 must also remove values that are not finite.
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
    """Returns whether a term and its `earlier` version show that it is not an unmarked sum.

    A mean shows this by a changed net divisor. If only the multiplier has changed, the net divisor must also be in
    proportion to the size, because a schedule may change a multiplier too.
    """
    if term.kind in (DivisorKind.SUM, DivisorKind.UNKNOWN):
        return True  # The first kind is marked, and the second has a report of its own.
    if _are_equal([term.net_divisor, earlier.net_divisor]):
        return False
    # This compares the two ratios of net divisor to size, without dividing by a size that may be 0.
    follows_size = _are_equal([term.net_divisor * earlier.size, earlier.net_divisor * term.size])
    return follows_size or term.divisor != earlier.divisor


def _looks_like_sum(term: Term, num_rows: int) -> bool:
    """Returns whether a term adds up some numbers for each row, but has no divisor that could be their count.

    A penalty on one of the model's parameters (`is_of_weights`) is no such sum, whatever its size.
    """
    # A count would be a multiple of the rows, and would divide the number of summands.
    has_count = any(
        divisor and divisor % num_rows == 0 and term.size % divisor == 0 for divisor in term.divisors
    )
    return (
        term.kind is DivisorKind.REDUCED
        and term.size % num_rows == 0
        and not (has_count or term.is_of_weights)
    )


class UnclearLoss:
    """Detects a loss whose graph does not tell how to weigh it, and asks the user for `mark_loss`.

    A sum over the samples looks like one over features or weights. It differs in that its size grows with the
    local batch, while its divisor stays the same. The script may still have normalised the summands, so only the user
    can say which is meant.

    The check has three stages:

    1. While all local batches have had the same size, `add_pass` compares the terms with those of the first backward
       pass. If the local batches can never differ, `check_equal_sizes` warns of terms that have the shape of a sum.
    2. When `add_local_batch` sees another size, it fixes the deciding pass, and the comparisons go on until then.
    3. The deciding pass reports a term that has changed with the local batch but was never seen to be normalised. Later
       passes are not checked.

    Args:
        is_strict: Whether such a loss is an error. Scripts with `divide_batches=True` only get a warning.
    """

    def __init__(self, *, is_strict: bool) -> None:
        self._is_strict = is_strict
        self._first_rows: int | None = None
        """The rows of the first local batch."""
        self._num_local_batches = 0
        self._num_passes = 0
        self._deciding_pass = math.inf
        """The backward pass by which the script has trained on local batches of two sizes, however far it reads ahead.

        Its number is that of the first part of another size, and is infinite until there is one.
        """
        self._first_terms: list[Term] = []
        self._has_other_terms = False
        """Whether the number of terms has changed, as it does if the script adds up a term for each sample."""
        self._shaped_like_sums: set[int] = set()
        """The indices of the terms that have looked like sums in the first backward pass."""
        self._resized: set[int] = set()
        """The indices of the terms whose size or divisor has changed since the first backward pass."""
        self._normalised: set[int] = set()
        """The indices of the terms that have shown that they are no unmarked sums."""

    def add_local_batch(self, local_batch: LocalBatchInfo) -> None:
        """Counts a local batch that the script gets. The first one of another size fixes the deciding pass."""
        self._num_local_batches += 1
        self._first_rows = self._first_rows or local_batch.num_rows
        if local_batch.num_rows != self._first_rows:
            self._deciding_pass = min(self._deciding_pass, self._num_local_batches)

    def add_pass(self, terms: Sequence[Term], *, is_exact: bool) -> None:
        """Compares the terms of a backward pass with those of the first, and reports a sum in the deciding pass.

        Args:
            is_exact: Whether the step is to have one machine's gradient. A local step needs no divisors.
        """
        self._num_passes += 1
        if not self._first_terms:
            # Without their parents, the terms do not keep the graph alive.
            self._first_terms = [replace(term, parent=None) for term in terms]
            rows = self._first_rows or 1
            self._shaped_like_sums = {
                index for index, term in enumerate(terms) if _looks_like_sum(term, rows)
            }
            self._report_unknown(terms, is_exact=is_exact)
        # A count of tokens may be equal in two passes by chance, so a divisor that is a tensor gets more backward
        # passes.
        divides_by_tensor = any(term.kind is DivisorKind.DIVIDED for term in self._first_terms)
        deciding_pass = self._deciding_pass + (_NUM_EQUAL_COUNTS if divides_by_tensor else 0)
        if self._num_passes > deciding_pass:
            return
        self._has_other_terms |= len(terms) != len(self._first_terms)
        for index, (term, first) in enumerate(zip(terms, self._first_terms, strict=False)):
            if (term.size, term.divisor) != (first.size, first.divisor):
                self._resized.add(index)
            if _is_normalised(term, first):
                self._normalised.add(index)
        # The sum over the samples is either inside one term, or is made of a term for each sample.
        has_summed_term = bool(self._resized - self._normalised)
        is_sum_of_terms = self._has_other_terms and not self._normalised
        if self._num_passes == deciding_pass and (has_summed_term or is_sum_of_terms):
            self._report_sum(is_certain=True)

    def check_equal_sizes(self) -> None:
        """Warns once of terms that have the shape of a sum, because equal local batches would never reveal one."""
        # The first passes may yet show a term to be normalised. Once local batches have differed, `add_pass` decides.
        if self._num_passes < _NUM_EQUAL_COUNTS or self._deciding_pass < math.inf:
            return
        if self._shaped_like_sums - self._normalised:
            self._shaped_like_sums.clear()  # This prevents a second warning.
            self._report_sum(is_certain=False)

    def _report_unknown(self, terms: Sequence[Term], *, is_exact: bool) -> None:
        """Reports a term that does not show how it was reduced. Unless it is hidden, it may be a harmless penalty."""
        if unknown := [term for term in terms if term.kind is DivisorKind.UNKNOWN]:
            self.report(
                f"the loss comes from {unknown[0].operation}, which does not show what it is a mean over, and each "
                f"rank has only a part of the batch: add {_MARK_AS_MEAN}",
                is_certain=is_exact and any(term.is_hidden and not term.is_of_weights for term in unknown),
            )

    def _report_sum(self, *, is_certain: bool) -> None:
        """Reports an unmarked sum."""
        message = (
            "the loss, or a term of it, adds up the samples without dividing by their number, but each rank has only "
            'a part of the batch: add loss = pushreduce.mark_loss(loss, "sum") for that term, and divide it later '
            f"only by a count of all ranks. If it is a mean after all, or does not depend on the samples, "
            f"add {_MARK_AS_MEAN}"
        )
        self.report(message, is_certain=is_certain)

    def report(self, message: str, *, is_certain: bool = True) -> None:
        """Raises UsageError if the check is strict and the weights could only be guessed, and otherwise warns."""
        if self._is_strict and is_certain:
            raise UsageError(message)
        warnings.warn(message, stacklevel=1)
