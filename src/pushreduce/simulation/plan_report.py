"""The work of `pushreduce plan`: predicts every cluster size, and prints and writes the result."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from tqdm import tqdm

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.error_text import listed
from pushreduce.simulation.accuracy import Accuracies
from pushreduce.simulation.automatic_advice import advise, candidate_variants, suitable
from pushreduce.simulation.planning import baseline, num_draws_of, predict

BYTES_PER_ELEMENT = 4


def report_plan(
    model: ClusterModel,
    parameter_bytes: list[int],
    counts: Sequence[int],
    accuracies: Accuracies,
    *,
    seed: int,
    output: Path,
    compressions: Sequence[str] = (),
    family: str = "sgd",
) -> None:
    """Prints the tables and the recommendation, draws the plot `output`, and writes .md and .csv files next to it.

    Args:
        parameter_bytes: the size of each parameter tensor, in the order of the forward pass.
        counts: the numbers of ranks to predict.
        compressions: see `predict`.
        family: the family of optimizers whose validated settings are predicted and recommended.
    """
    predictions, candidates = [], candidate_variants(family)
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
                further=suitable(candidates, num_ranks),
            )

    # Importing matplotlib takes a second.
    from pushreduce.simulation.plan_view import draw, to_csv, to_markdown

    num_megabytes = sum(parameter_bytes) / 1e6
    ranks = f"{model.ranks_per_host} rank{'s'[: model.ranks_per_host > 1]} a host"
    title = (
        f"{num_megabytes:.3g} MB of weights, {1e3 * model.step_seconds:.3g} ms of computation a step, "
        f"{model.link_bits_per_second / 1e9:.3g} Gbit/s, {2e3 * model.latency_seconds:.3g} ms round trip, {ranks}"
    )
    if accuracies.is_skewed:
        recommendation = (
            f"- Use PyTorch DDP or {baseline().options}, because no other setting has been validated with non-IID data "
            "on more than one task. The tables show which ones may be worth a trial.\n"
        )
    else:
        recommendation = "".join(f"- {advice}\n" for advice in advise(predictions, candidates))
    if compressions:
        recommendation += (
            f"- The rows with {listed(list(compressions), 'and')} show only the speed. The plan recommends no "
            "setting that has not been validated, so compare with --compression none on your own model.\n"
        )
    text = f"{title}\n\n{to_markdown(predictions, accuracies)}\nRecommendation\n\n{recommendation}"
    print(text)
    write_atomically(output.with_suffix(".md"), text.encode())
    write_atomically(output.with_suffix(".csv"), to_csv(predictions, accuracies).encode())
    draw(predictions, accuracies, output, title)
    print(output)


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
