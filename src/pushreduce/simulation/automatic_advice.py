"""The plan's recommendation, which is all-reduce SGD or a setting that has passed the whole suite of tasks.

Those settings are the candidates of `--algorithm auto`. A result on one kind of model, as in `accuracy.py`, has proved
too weak a reason to recommend anything.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import CANDIDATES, MAX_BLOCKED_SHARE
from pushreduce.communication.simulated.cluster.timeline import Variant
from pushreduce.settings.file import dataclass_from_values
from pushreduce.simulation.planning import Prediction, baseline
from pushreduce.simulation.recommendation import MIN_SPEED_UP, waiting

_TITLES = {"isoloco": "IsoLoCo", "nesterov": "DiLoCo"}
_CANDIDATE_OF_OPTIONS = {each.options: each for family in CANDIDATES.values() for each in family}


def candidate_variants(family: str) -> list[Variant]:
    """Returns the variants of auto's candidates for a family of optimizers, from the least to the most lossy."""
    found = []
    for candidate in CANDIDATES[family]:
        spec = algorithms.spec(candidate.algorithm)
        assert spec.settings is not None
        assert spec.cost_model_of_settings is not None
        title = _TITLES.get(candidate.settings.get("outer", ""), spec.title)
        name = f"auto: {title}({candidate.period}), {candidate.compression.removesuffix(':hadamard')}"
        settings = dataclass_from_values(spec.settings, candidate.settings)
        found.append(algorithms.load(spec.cost_model_of_settings)(name, candidate.options, settings))
    return found


def suitable(candidates: Sequence[Variant], num_ranks: int) -> list[Variant]:
    """Returns those of the candidates that auto may choose for this many ranks."""
    return [each for each in candidates if _CANDIDATE_OF_OPTIONS[each.options].suits(num_ranks)]


def advise(predictions: Sequence[Prediction], candidates: Sequence[Variant]) -> list[str]:
    """Returns a paragraph for each range of rank counts that has the same choice. `predictions` are in that order."""
    choices = []
    for num_ranks, same_size in groupby(predictions, lambda each: each.num_ranks):
        of_variant = {each.variant: each for each in same_size}
        reference = of_variant[baseline()]
        options = [of_variant[each] for each in suitable(candidates, num_ranks)]
        choices.append((_choose(reference, options), reference))
    ranges = [list(group) for _, group in groupby(choices, lambda each: each[0].variant)]
    return [_paragraph(each[0][0].num_ranks, *each[-1]) for each in ranges]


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


def _paragraph(first: int, chosen: Prediction, reference: Prediction) -> str:
    last, name = chosen.num_ranks, reference.variant.name
    ranks = f"{first} ranks" if first == last else f"{first} to {last} ranks"
    if chosen is reference:
        return (
            f"{ranks}: use PyTorch DDP or {reference.variant.options}, because no validated setting is predicted to "
            f"gain enough. With {last} ranks, {name} waits {waiting(reference)} per iteration."
        )
    candidate = _CANDIDATE_OF_OPTIONS[chosen.variant.options]
    most, share = candidate.validated_workers, candidate.loss_reduction
    limit = " Compare its loss with all-reduce's, because more workers may lose more." * (last > most)
    if candidate.is_isotropic:
        limit += " It needs a model with hidden linear layers, such as a Transformer."
    return (
        f"{ranks}: use --algorithm {algorithms.AUTO}, or {chosen.variant.options}. With {last} ranks, that setting is "
        f"predicted to be {chosen.speed_up:.2f} times as fast, because it waits {waiting(chosen)} per iteration where "
        f"{name} waits {waiting(reference)}. With up to {most} workers and IID data, it reached at "
        f"least {100 * share:.0f} % of all-reduce's loss reduction on the suite's tasks for its "
        f"optimizer.{limit}"
    )
