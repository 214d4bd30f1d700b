"""The advice of commit a5a8bcc, which chose among auto's candidates by a rule of its own."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from pushreduce._compat.adapters.candidates import CANDIDATES, suits
from pushreduce._compat.adapters.recommendation import MIN_SPEED_UP
from pushreduce.algorithms.auto.candidates import ALL_REDUCE, MAX_BLOCKED_SHARE
from pushreduce.communication.simulated.cluster.timeline import Variant
from pushreduce.simulation.plan_report import paragraph_about
from pushreduce.simulation.planning import Prediction, baseline, variant_of

_CANDIDATE_OF_OPTIONS = {each.options: each for family in CANDIDATES.values() for each in family}


def candidate_variants(family: str) -> list[Variant]:
    """Returns the variants of auto's candidates for a family of optimizers, from the least to the most lossy."""
    return [variant_of(each) for each in CANDIDATES[family]]


def suitable(candidates: Sequence[Variant], num_ranks: int) -> list[Variant]:
    """Returns those of the candidates that auto may choose for this many ranks."""
    return [each for each in candidates if suits(_CANDIDATE_OF_OPTIONS[each.options], num_ranks)]


def advise(predictions: Sequence[Prediction], candidates: Sequence[Variant]) -> list[str]:
    """Returns a paragraph for each range of rank counts that has the same choice. `predictions` are in that order."""
    choices = []
    for num_ranks, same_size in groupby(predictions, lambda each: each.num_ranks):
        of_variant = {each.variant: each for each in same_size}
        reference = of_variant[baseline()]
        options = [of_variant[each] for each in suitable(candidates, num_ranks)]
        choices.append((_choose(reference, options), reference))
    ranges = [list(group) for _, group in groupby(choices, lambda each: each[0].variant)]
    paragraphs = []
    for same_choices in ranges:
        first, _ = same_choices[0]
        candidate = _CANDIDATE_OF_OPTIONS.get(first.variant.options, ALL_REDUCE)
        paragraphs.append(paragraph_about(candidate, first.num_ranks, *same_choices[-1]))
    return paragraphs


def _choose(reference: Prediction, candidates: Sequence[Prediction]) -> Prediction:
    """Returns the least lossy one that hides its communication, or else the first of the fastest."""
    options = [reference, *(each for each in candidates if each.speed_up.value > MIN_SPEED_UP)]
    fastest = max(each.speed_up.value for each in options)
    return next(
        each
        for each in options
        if each.exposed_seconds.value <= MAX_BLOCKED_SHARE * each.iteration_seconds.value
        or MIN_SPEED_UP * each.speed_up.value >= fastest
    )
