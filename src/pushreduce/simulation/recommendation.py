"""What to take on a cluster, and why: who has the baseline's accuracy first.

Shorter iterations bring that accuracy sooner, and what was lost of it in the experiments (`accuracy.py`) takes more
epochs to make up for. Of those that kept it within the tolerance the one is taken that is first by both. What has
shorter iterations still is named, with what is known of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby

from pushreduce.simulation.accuracy import Accuracies
from pushreduce.simulation.planning import Prediction, baseline

WORTH_IT = 1.05
"""The least speed-up for which another algorithm than the baseline is recommended, or one that asks more of the
training than another one."""

MAX_LOCAL_STEPS = 6.0
"""The most local steps an average of what is recommended though it never waits."""


def choose(predictions: Sequence[Prediction], accuracies: Accuracies) -> Prediction:
    """What is recommended for one number of ranks: the baseline, unless another has its accuracy over 5 % sooner.

    Of those that kept it, the first in the order of `variants()` that has it as soon as the soonest, within 5 %.
    """
    gains = [(each, speed_up_to_accuracy(each, accuracies)) for each in _faster(predictions)]
    rivals = [(each, gain) for each, gain in gains if gain > WORTH_IT]
    if not rivals:
        return _of_baseline(predictions)
    most = max(gain for _, gain in rivals)
    return next(each for each, gain in rivals if gain * WORTH_IT >= most)


def speed_up_to_accuracy(each: Prediction, accuracies: Accuracies) -> float:
    """The baseline's time until its final accuracy over this one's; 0 unless it is known to keep that."""
    charged = accuracies.charged(each.variant, each.num_workers)
    if charged is None or accuracies.verdict(each.variant, each.num_workers) != "kept":
        return 0.0
    return each.speed_up.value / charged.epochs_factor


def _of_baseline(predictions: Sequence[Prediction]) -> Prediction:
    return next(each for each in predictions if each.variant == baseline())


def _faster(predictions: Sequence[Prediction], than: float = 1.0) -> list[Prediction]:
    """Those that may be recommended and gain what is worth it, over a speed-up."""
    return [
        each for each in predictions if _may_be_recommended(each) and each.speed_up.value > WORTH_IT * than
    ]


def _may_be_recommended(each: Prediction) -> bool:
    """Not what is shown for comparison, and nothing whose workers go on alone for long without being asked to.

    What never waits always wins, however rarely it averages; how many steps the others take a user has set.
    """
    return bool(each.variant.options) and (
        not each.variant.never_waits or each.local_steps <= MAX_LOCAL_STEPS
    )


def recommend(predictions: Sequence[Prediction], accuracies: Accuracies) -> list[str]:
    """What to take, with its reason, for every range of ranks where both are the same; `predictions` of all numbers."""
    by_num_ranks: dict[int, list[Prediction]] = {}
    for each in predictions:
        by_num_ranks.setdefault(each.num_ranks, []).append(each)
    # The baseline is taken where nothing is faster, and where what is faster may lose accuracy.
    choices = [(choose(of_one, accuracies), bool(_faster(of_one))) for of_one in by_num_ranks.values()]
    ranges = [
        [choice for choice, _ in group]
        for _, group in groupby(choices, lambda each: (each[0].variant, each[1]))
    ]
    return [_advice(chosen, by_num_ranks[chosen[-1].num_ranks], accuracies) for chosen in ranges]


def _advice(chosen: Sequence[Prediction], others: Sequence[Prediction], accuracies: Accuracies) -> str:
    """`others` are all predictions for the last number of ranks in `chosen`, whose times are the reason."""
    first, last = chosen[0].num_ranks, chosen[-1]
    ranks = f"{first} ranks" if first == last.num_ranks else f"{first} to {last.num_ranks} ranks"
    measure = _of_baseline(others)
    waits = f"With {last.num_ranks} {measure.variant.name} waits {_waiting(measure)} of an iteration"
    if last.variant == measure.variant:
        rivals = _faster(others)
        take = f"take PyTorch DDP or {measure.variant.options}. {waits}"
        if not rivals:
            return f"{ranks}: nothing to gain, {take}; no other is {WORTH_IT - 1:.0%} faster."
        unsettled = [each for each in rivals if _may_be_sooner(each, accuracies)]
        if not unsettled:
            return f"{ranks}: {take}; all that are faster lost more accuracy than their speed is worth."
        candidate = max(unsettled, key=lambda each: _promise(each, accuracies))
        return (
            f"{ranks}: {take}; of those that are faster none is known to have its accuracy sooner. "
            f"Worth a short run: {_but(candidate, accuracies)}."
        )
    evidence = accuracies.evidence(last.variant, last.num_workers)
    charged = accuracies.charged(last.variant, last.num_workers)
    assert evidence is not None, "nothing is recommended that was not measured"
    assert charged is not None
    least = last.speed_up.low / charged.epochs_factor
    reasons = [
        f"{ranks}: take {last.variant.options}. {waits}, "
        f"{last.variant.name} {_waiting(last)}: {last.speed_up:.2f} times as fast.",
        f"It kept {measure.variant.name}'s accuracy with {evidence.num_workers} workers: top-1 {evidence} points.",
    ]
    if charged.epochs_factor > WORTH_IT:
        gain = speed_up_to_accuracy(last, accuracies)
        reasons.append(
            f"With the epochs that make up for {charged.points:.2f} it is {gain:.2f} times as fast."
        )
    if least <= WORTH_IT:
        reasons.append(f"Not certain: it may be {least:.2f} times as fast only.")
    faster = _faster(others, than=last.speed_up.value)
    rival = [f"Faster still: {_but(max(faster, key=_speed), accuracies)}."] if faster else []
    return " ".join([*reasons, *rival])


def _may_be_sooner(each: Prediction, accuracies: Accuracies) -> bool:
    """Not what lost the accuracy, even on data that are alike, nor what gains nothing at its interval's good end."""
    alike = replace(accuracies, is_skewed=False)
    if any(known.verdict(each.variant, each.num_workers) == "lost" for known in (accuracies, alike)):
        return False
    charged = accuracies.charged(each.variant, each.num_workers)
    if charged is None or charged.num_workers > each.num_workers:  # fewer may lose less
        return True
    at_best = replace(charged, points=charged.points_at_best)
    return each.speed_up.value > WORTH_IT * at_best.epochs_factor


def _promise(each: Prediction, accuracies: Accuracies) -> tuple[int, bool, float]:
    """The more, the sooner it is to be tried: most workers with which it kept the accuracy, any evidence, speed."""
    is_measured = accuracies.evidence(each.variant, each.num_workers) is not None
    return accuracies.kept_with(each.variant), is_measured, each.speed_up.value


def _speed(each: Prediction) -> float:
    return each.speed_up.value


def _waiting(each: Prediction) -> str:
    exposed, iteration = each.exposed_seconds.value, each.iteration_seconds.value
    return f"{1e3 * max(0.0, exposed):.1f} of {1e3 * iteration:.1f} ms"


def _but(each: Prediction, accuracies: Accuracies) -> str:
    """A variant that is faster than what is recommended, and what is known of its accuracy."""
    evidence = accuracies.evidence(each.variant, each.num_workers)
    if evidence is not None and evidence.verdict(accuracies.tolerance) != "lost":
        evidence = accuracies.charged(each.variant, each.num_workers)
    if evidence is not None:
        known = f"top-1 {evidence} points with {evidence.num_workers} workers"
    elif num_workers := accuracies.kept_with(each.variant):
        known = f"kept the accuracy with {num_workers} workers, not measured with more"
    else:
        known = "accuracy not measured"
    return f"{each.variant.options}, {each.speed_up.value:.2f} times as fast ({known})"
