"""The work of `pushreduce plan`: predicts every cluster size, and prints and writes the result."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from pathlib import Path

from tqdm import tqdm

from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import ALL_REDUCE, MIN_PERIOD, Candidate, streaming
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Variant
from pushreduce.research.simulation.accuracy import Accuracies
from pushreduce.research.simulation.planning import (
    BYTES_PER_ELEMENT,
    Prediction,
    baseline,
    num_draws_of,
    predict,
    recommended_candidate,
    variant_of,
)
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.error_text import listed

_CLEAR_SPEED_UP = 1.25
_LEAST_LOSSY = streaming(MIN_PERIOD, 1, 4, False)


def report_plan(
    model: ClusterModel,
    parameter_bytes: list[int],
    counts: Sequence[int],
    accuracies: Accuracies,
    *,
    seed: int,
    output: Path,
    compressions: Sequence[str] = (),
) -> None:
    """Prints the tables and the recommendation, draws the plot `output`, and writes .md and .csv files next to it.

    Args:
        parameter_bytes: the size of each parameter tensor, in the order of the forward pass.
        counts: the numbers of ranks to predict.
        compressions: see `predict`.
    """
    predictions = []
    choices = {count: recommended_candidate(model, parameter_bytes, count) for count in counts}
    chosen = [candidate for candidate in dict.fromkeys(choices.values()) if candidate is not ALL_REDUCE]
    shown = chosen or [_LEAST_LOSSY]
    work = sum(num_ranks * num_draws_of(num_ranks) for num_ranks in counts)
    with tqdm(total=work, unit="rank", disable=None, leave=False) as bar:
        for num_ranks in counts:
            bar.set_description(f"{num_ranks} ranks")
            tick = partial(bar.update, num_ranks)
            predictions += predict(
                model,
                parameter_bytes,
                num_ranks,
                seed=seed,
                tick=tick,
                compressions=compressions,
                further=[variant_of(candidate) for candidate in shown],
            )

    # Importing matplotlib takes a second.
    from pushreduce.research.simulation.plan_view import draw, to_csv, to_markdown

    num_megabytes = sum(parameter_bytes) / 1e6
    ranks = f"{model.ranks_per_host} rank{'s' if model.ranks_per_host > 1 else ''} a host"
    title = (
        f"{num_megabytes:.3g} MB of weights, {1e3 * model.step_seconds:.3g} ms of computation a step, "
        f"{model.link_bits_per_second / 1e9:.3g} Gbit/s, {2e3 * model.latency_seconds:.3g} ms round trip, {ranks}"
    )
    if accuracies.is_skewed:
        recommendation = (
            f"- Use PyTorch DDP or {baseline().options}, because the others may lose accuracy with non-IID data, which "
            "has been measured on at most one task. The tables show which ones may be worth a trial.\n"
        )
    else:
        recommendation = "".join(f"- {advice}\n" for advice in describe_choices(choices, predictions))
    if compressions:
        recommendation += (
            f"- The rows with {listed(list(compressions), 'and')} show only the speed. The plan has no "
            "accuracy for them, so compare with --compression none on your own model.\n"
        )
    text = f"{title}\n\n{to_markdown(predictions, accuracies)}\nRecommendation\n\n{recommendation}"
    print(text)
    write_atomically(output.with_suffix(".md"), text.encode())
    write_atomically(output.with_suffix(".csv"), to_csv(predictions, accuracies).encode())
    draw(predictions, accuracies, output, title)
    print(output)


def describe_choices(choices: Mapping[int, Candidate], predictions: Sequence[Prediction]) -> Iterator[str]:
    """Yields a paragraph for each range of rank counts that has the same choice."""
    for candidate, group in groupby(choices, lambda num_ranks: choices[num_ranks]):
        counts = list(group)
        of_variant = {
            prediction.variant: prediction for prediction in predictions if prediction.num_ranks == counts[-1]
        }
        chosen = of_variant[variant_of(candidate)]
        doubt = ""
        if chosen.variant == baseline():
            doubt = _gain_beyond_the_rule([_LEAST_LOSSY, *choices.values()], of_variant)
        elif chosen.speed_up.value < 1:  # The predictions are more detailed than the rule.
            doubt = " Time it against all-reduce first, because the plan predicts no gain."
        yield paragraph_about(counts[0], chosen, of_variant[baseline()]) + doubt


def _gain_beyond_the_rule(candidates: Sequence[Candidate], of_variant: Mapping[Variant, Prediction]) -> str:
    """Names a setting of `streaming` that is clearly faster, although the rule sees no need for it.

    The rule ignores that step times vary, whereas the predictions include that.
    """
    for candidate in candidates:
        if (other := of_variant.get(variant_of(candidate))) and other.speed_up.value >= _CLEAR_SPEED_UP:
            return (
                f" That ignores uneven step times, with which {candidate.options} is predicted to be "
                f"{other.speed_up:.2f} times as fast."
            )
    return ""


def paragraph_about(first: int, chosen: Prediction, reference: Prediction) -> str:
    """Recommends the variant of `chosen` from `first` ranks up to its own. `reference` is the baseline's."""
    last = chosen.num_ranks
    name = reference.variant.name
    ranks = f"{first} ranks" if first == last else f"{first} to {last} ranks"
    if chosen is reference:
        return (
            f"{ranks}: use PyTorch DDP or {reference.variant.options}, because streaming would not save enough "
            f"time on this link. With {last} ranks, {name} waits {waiting(reference)} per iteration."
        )
    return (
        f"{ranks}: use --algorithm {algorithms.STREAMING}, or {chosen.variant.options}. With {last} ranks, that "
        f"setting is predicted to be {chosen.speed_up:.2f} times as fast, because it waits {waiting(chosen)} per "
        f"iteration where {name} waits {waiting(reference)}. Local steps give a different model from DDP's, so "
        "compare the loss of a short run."
    )


def waiting(prediction: Prediction) -> str:
    """Returns a phrase such as "12.9 of 202.9 ms" for the exposed time and the time of an iteration."""
    exposed = prediction.exposed_seconds.value
    iteration = prediction.iteration_seconds.value
    return f"{1e3 * max(0.0, exposed):.1f} of {1e3 * iteration:.1f} ms"


def parameter_bytes_of(name: str) -> list[int]:
    """Returns the size of each parameter tensor of a torchvision classifier, in the order of the forward pass.

    Raises:
        ValueError: if there is no such classifier, or its size is not fixed.
    """
    import torch  # These imports take seconds.
    from torchvision import models

    from pushreduce.workloads.images.models import check_model_name

    check_model_name(name)  # For a model that is not a classifier, get_model would download a backbone.
    if name not in models.list_models(module=models):
        raise ValueError(f"the size of --model {name} depends on the images: give --model-bytes")
    with torch.device("meta"):  # Only the shapes are needed.
        model = models.get_model(name, weights=None)
    return [BYTES_PER_ELEMENT * parameter.numel() for parameter in model.parameters()]
