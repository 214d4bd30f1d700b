"""Predicts which algorithm has a good model first on a cluster, and by how much, before it is paid for.

    scripts/plan --cluster hostfiles/ten_gigabit.yaml --model resnet50
    scripts/plan --cluster cluster.yaml --model-bytes 102e6 --step-seconds 0.18 --max-workers 64 --output plan.png

The cluster file holds what messages, averages and computation take: measured by scripts/calibrate on a cluster that you
have, or written by hand from what is known of one that you have not (see hostfiles/ten_gigabit.yaml). The prediction
covers 2, 4, 8, ... ranks and every algorithm; uncertainties in the file become 95 % intervals. Printed are tables of
iteration time, exposed communication, accuracy and speed-up over SGD-AR, and a recommendation with its reason; the
tables are written as .md and .csv beside the picture. Exit code 2: a mistake in the options or the file.

Accuracy is not predicted: it is what this package's experiments have measured with as many workers, on small images.
Of those that kept SGD-AR's there, recommended is who has it first: what it lost counts as more epochs.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NoReturn

from tqdm import tqdm

from pushreduce.cli.entry import clean_exit
from pushreduce.communication.simulated.cluster.model import ClusterModel, load_cluster_model
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.simulation.accuracy import TOLERANCE, Accuracies
from pushreduce.simulation.planning import num_draws_of, predict, rank_counts
from pushreduce.simulation.recommendation import recommend

MAX_RANKS = 1024
NUM_EQUAL_PARAMETERS = 160  # where the parameters' sizes are not known; as many as ResNet-50 has, nearly
BYTES_PER_ELEMENT = 4


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.exit(2, f"plan: {message}\n")


def main() -> None:
    parser = Parser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--cluster", type=Path, required=True, metavar="FILE", help="YAML file of the cluster"
    )
    size = parser.add_mutually_exclusive_group(required=True)
    size.add_argument("--model", metavar="NAME", help="a torchvision classifier, such as resnet50")
    size.add_argument("--model-bytes", type=float, metavar="BYTES", help="of all weights together")
    parser.add_argument(
        "--step-seconds", type=float, help="computation of a step, in place of the cluster file's"
    )
    parser.add_argument("--max-workers", type=int, default=MAX_RANKS, help="ranks; default: %(default)s")
    parser.add_argument(
        "--shards",
        choices=("iid", "dirichlet"),
        default="iid",
        help="the workers' data: alike, or of few classes each (dirichlet); default: %(default)s",
    )
    parser.add_argument(
        "--tolerance",
        type=float,
        default=TOLERANCE,
        metavar="POINTS",
        help="who lost more top-1 against SGD-AR is out; less is charged as epochs; default: %(default)s",
    )
    parser.add_argument(
        "--seed", type=int, default=0, help="of compute times and draws; default: %(default)s"
    )
    parser.add_argument("--output", type=Path, default=Path("plan.png"), help="default: %(default)s")
    with clean_exit("plan"):
        plan(parser.parse_args())


def plan(arguments: argparse.Namespace) -> None:
    """Prints and writes the prediction. ValueError: a mistake in the options or the file."""
    model = cluster_model(arguments)
    counts = rank_counts(model, arguments.max_workers)
    if not counts or arguments.max_workers > MAX_RANKS:
        possible = rank_counts(model, MAX_RANKS)
        if not possible:
            raise ValueError(
                f"{arguments.cluster}: ranks_per_host is {model.ranks_per_host}: too many for a plan"
            )
        raise ValueError(
            f"--max-workers {arguments.max_workers}: give a number from {possible[0]} to {MAX_RANKS}"
        )
    if arguments.seed < 0:
        raise ValueError(f"--seed {arguments.seed}: give 0 or more")
    if not 0 <= arguments.tolerance <= 100:
        raise ValueError(f"--tolerance {arguments.tolerance:g}: give points of top-1, from 0 to 100")
    if not arguments.output.parent.is_dir():
        raise ValueError(f"{arguments.output.parent} is no directory: make it or choose another --output")
    if arguments.output.suffix != ".png":
        raise ValueError(f"--output {arguments.output}: give a name that ends in .png")
    parameter_bytes = sizes_of_parameters(arguments)

    predictions = []
    work = sum(num_ranks * num_draws_of(num_ranks) for num_ranks in counts)
    with tqdm(total=work, unit="rank", disable=None, leave=False) as bar:
        for num_ranks in counts:
            bar.set_description(f"{num_ranks} ranks")
            tick = partial(bar.update, num_ranks)
            predictions += predict(model, parameter_bytes, num_ranks, seed=arguments.seed, tick=tick)

    from pushreduce.simulation.plan_view import draw, to_csv, to_markdown  # takes a second for matplotlib

    num_megabytes = sum(parameter_bytes) / 1e6
    ranks = f"{model.ranks_per_host} rank{'s'[: model.ranks_per_host > 1]} a host"
    title = (
        f"{num_megabytes:.3g} MB of weights, {1e3 * model.step_seconds:.3g} ms of computation a step, "
        f"{model.link_bits_per_second / 1e9:.3g} Gbit/s, {ranks}"
    )
    accuracies = Accuracies(is_skewed=arguments.shards == "dirichlet", tolerance=arguments.tolerance)
    recommendation = "".join(f"- {advice}\n" for advice in recommend(predictions, accuracies))
    text = f"{title}\n\n{to_markdown(predictions, accuracies)}\nRecommendation\n\n{recommendation}"
    print(text)
    write_atomically(arguments.output.with_suffix(".md"), text.encode())
    write_atomically(arguments.output.with_suffix(".csv"), to_csv(predictions, accuracies).encode())
    draw(predictions, accuracies, arguments.output, title)
    print(arguments.output)


def cluster_model(arguments: argparse.Namespace) -> ClusterModel:
    model = load_cluster_model(arguments.cluster)
    if arguments.step_seconds is not None:
        exact = replace(model.relative_uncertainty, step_seconds=0.0)
        model = replace(model, step_seconds=arguments.step_seconds, relative_uncertainty=exact)
    # Without computation there is nothing to hide messages behind, and no ratio to the rest of a step.
    if model.step_seconds == 0:
        raise ValueError("step_seconds is 0: give --step-seconds, the computation of a step")
    return model


def sizes_of_parameters(arguments: argparse.Namespace) -> list[int]:
    """In bytes, in forward order; equal ones where only their sum is given."""
    if arguments.model is None:
        if not NUM_EQUAL_PARAMETERS * BYTES_PER_ELEMENT <= arguments.model_bytes <= 1e13:
            raise ValueError(f"--model-bytes {arguments.model_bytes:g}: give a number from 1e3 to 1e13")
        num_elements = round(arguments.model_bytes) // BYTES_PER_ELEMENT
        quotient, rest = divmod(num_elements, NUM_EQUAL_PARAMETERS)
        return [BYTES_PER_ELEMENT * (quotient + (index < rest)) for index in range(NUM_EQUAL_PARAMETERS)]
    import torch  # both take seconds
    from torchvision import models

    from pushreduce.workloads.images.models import check_model_name

    check_model_name(arguments.model)  # of what is no classifier get_model would download a part
    if arguments.model not in models.list_models(module=models):
        raise ValueError(f"the size of --model {arguments.model} depends on the images: give --model-bytes")
    with torch.device("meta"):  # shapes only
        model = models.get_model(arguments.model, weights=None)
    return [BYTES_PER_ELEMENT * parameter.numel() for parameter in model.parameters()]
