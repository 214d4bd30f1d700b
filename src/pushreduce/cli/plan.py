"""Predicts how fast each algorithm is on a cluster, and which one to use, before you pay for the cluster.

    pushreduce plan --cluster cluster.yaml --model resnet50
    pushreduce plan --cluster cluster.yaml --model-bytes 102e6 --step-seconds 0.18 --max-workers 64

The cluster file gives the times of messages, all-reduces and computation. `pushreduce calibrate` measures them, or you
can write the file by hand. This is a minimal cluster.yaml:

    num_hosts: 4
    link_bits_per_second: 1e9  # the bandwidth of each host's link
    round_trip_ms: 0.2         # the time that ping reports between two hosts
    step_seconds: 0.5          # the compute time of a step
    device: gpu                # or cpu: it sets the speed of each algorithm's own arithmetic

The prediction covers every algorithm on 2, 4, 8, ... ranks, and uncertainties in the file become 95 % intervals. The
command prints tables of iteration time, exposed communication, arithmetic, accuracy and speed-up over all-reduce SGD
(SGD-AR), and a recommendation with its reason. It writes the tables as .md and .csv files next to the plot. The exit
code is 2 after a mistake in the options or the file.

Quality is not predicted. The plan recommends all-reduce SGD, or else the setting that `--algorithm streaming` would
choose. The accuracies in the tables are from experiments on small images, and help to decide what else is worth a
trial.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import ClassVar, Literal

from pushreduce.cli.entry import clean_exit
from pushreduce.communication.simulated.cluster.machine import TYPICAL_MACHINES
from pushreduce.communication.simulated.cluster.model import (
    DISTANT_LATENCY_SECONDS,
    ClusterModel,
    latency_seconds_of,
    load_cluster_model,
)
from pushreduce.compression.setting import compression_named
from pushreduce.research.simulation.accuracy import TOLERANCE, Accuracies
from pushreduce.research.simulation.plan_report import parameter_bytes_of, report_plan
from pushreduce.research.simulation.planning import BYTES_PER_ELEMENT, rank_counts
from pushreduce.settings.command_line import Parser, add_options, with_values
from pushreduce.settings.section import Section, check

MAX_RANKS = 1024
NUM_EQUAL_PARAMETERS = 160
"""The number of parameter tensors that --model-bytes assumes. ResNet-50 has about as many."""


def milliseconds(text: str) -> float:
    """Reads a time that may end with its unit, such as 50ms."""
    return float(text.lower().removesuffix("ms"))


@dataclass(frozen=True)
class _Options(Section):
    step_seconds: float | None = None
    """The compute time of a step. It overrides step_seconds, which the cluster file may then omit."""
    round_trip_ms: float | None = field(default=None, metadata={"type": milliseconds, "metavar": "MS"})
    """The round-trip time between two hosts. It overrides that of the cluster file, which may then omit it."""
    device: str | None = field(default=None, metadata={"choices": tuple(TYPICAL_MACHINES), "metavar": None})
    """Charge each algorithm's arithmetic at the typical speed of this device. The default is the speed in the
    cluster file, or else that of a GPU.
    """
    backend: Literal["mpi", "torch"] | None = None
    """The backend that you will train on: mpi under mpirun, or torch under torchrun. The default is that of
    the cluster file, or else mpi.
    """
    max_workers: int = MAX_RANKS
    """The largest number of ranks to predict."""
    optimizer: Literal["sgd", "adam", "adamw", "muon"] = "sgd"
    """The optimizer. It has no effect, because the recommendation is the same for all of these."""
    learning_rate: float = 1e-3
    """The learning rate. It has no effect, because the recommendation is the same for all rates."""
    shards: Literal["iid", "dirichlet"] = "iid"
    """Whether the workers' data are IID, or non-IID with few classes each."""
    tolerance: float = field(default=TOLERANCE, metadata={"metavar": "POINTS"})
    """Mark the algorithms that lost more top-1 accuracy than this against all-reduce SGD."""
    seed: int = 0
    """The seed of compute times and other random draws."""
    output: Path = field(default=Path("plan.png"), metadata={"metavar": "FILE"})
    """The plot to write."""

    INTERVALS: ClassVar[dict[str, str]] = {
        "learning_rate": "(0, inf)",
        "tolerance": "[0, 100]",
        "seed": "[0, inf)",
    }


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce plan", description=__doc__)
    parser.add_argument(
        "--cluster",
        type=Path,
        required=True,
        metavar="FILE",
        help="The YAML file that describes the cluster.",
    )
    size = parser.add_mutually_exclusive_group(required=True)
    size.add_argument("--model", metavar="NAME", help="A torchvision classifier, such as resnet50.")
    size.add_argument("--model-bytes", type=float, metavar="BYTES", help="The total size of the weights.")
    parser.add_argument(
        "--compression",
        nargs="+",
        default=(),
        metavar="FORMAT",
        help="Also predict the algorithms with these values of the training option, such as 2bit or topk:0.03.",
    )
    add_options(parser, _Options())
    return parser


def main() -> None:
    """Runs the command with the arguments of the process."""
    with clean_exit("plan"):
        plan(build_parser().parse_or_raise())


def plan(arguments: argparse.Namespace) -> None:
    """Checks the arguments, and prints and writes the prediction. A mistake raises ValueError."""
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
    check(with_values(_Options(), vars(arguments)))
    if not arguments.output.parent.is_dir():
        raise ValueError(
            f"{arguments.output.parent} is not a directory: create it or choose another --output"
        )
    if arguments.output.suffix != ".png":
        raise ValueError(f"--output {arguments.output}: give a name that ends in .png")
    formats = dict.fromkeys(map(compression_named, arguments.compression))
    parameter_bytes = sizes_of_parameters(arguments)

    accuracies = Accuracies(is_skewed=arguments.shards == "dirichlet", tolerance=arguments.tolerance)
    report_plan(
        model,
        parameter_bytes,
        counts,
        accuracies,
        seed=arguments.seed,
        output=arguments.output,
        compressions=[wire_format.name for wire_format in formats if not wire_format.is_none],
    )


def cluster_model(arguments: argparse.Namespace) -> ClusterModel:
    """Returns the model in the cluster file, with the values that the arguments override."""
    round_trip_ms = arguments.round_trip_ms
    device = arguments.device
    backend = arguments.backend
    latency = None if round_trip_ms is None else latency_seconds_of(round_trip_ms, "--round-trip-ms")
    model = load_cluster_model(
        arguments.cluster,
        default_step_seconds=arguments.step_seconds,
        default_latency_seconds=latency,
        default_device="gpu",
    )
    _warn_of_round_trips_in_overheads(model, arguments.cluster)
    model = replace(
        model, backend=backend or model.backend, machine=TYPICAL_MACHINES[device] if device else model.machine
    )
    if latency is not None:
        exact = replace(model.relative_uncertainty, latency_seconds=0.0)
        model = replace(model, latency_seconds=latency, relative_uncertainty=exact)
    if arguments.step_seconds is not None:
        exact = replace(model.relative_uncertainty, step_seconds=0.0)
        model = replace(model, step_seconds=arguments.step_seconds, relative_uncertainty=exact)
    # Without computation, communication has nothing to overlap with and nothing to be compared to.
    if model.step_seconds == 0:
        raise ValueError("step_seconds is 0: give --step-seconds, the compute time of a step")
    return model


def _warn_of_round_trips_in_overheads(model: ClusterModel, path: Path) -> None:
    """Warns if the overheads of a cluster with distant hosts seem to include round trips.

    Earlier releases fitted round trips as overheads. Between nearby hosts, counting them twice changes little.
    """
    if DISTANT_LATENCY_SECONDS < model.latency_seconds <= model.average_overhead_seconds_per_doubling:
        print(
            f"warning: the overheads in {path} seem to include round trips, which the plan adds itself, so its times "
            "will be too long: run `pushreduce calibrate` again, or remove the overheads",
            file=sys.stderr,
        )


def sizes_of_parameters(arguments: argparse.Namespace) -> list[int]:
    """Returns the size of each parameter tensor in bytes. If only the total is given, the sizes are equal."""
    if arguments.model is None:
        if not NUM_EQUAL_PARAMETERS * BYTES_PER_ELEMENT <= arguments.model_bytes <= 1e13:
            raise ValueError(f"--model-bytes {arguments.model_bytes:g}: give a number from 1e3 to 1e13")
        num_elements = round(arguments.model_bytes) // BYTES_PER_ELEMENT
        quotient, remainder = divmod(num_elements, NUM_EQUAL_PARAMETERS)
        return [BYTES_PER_ELEMENT * (quotient + (index < remainder)) for index in range(NUM_EQUAL_PARAMETERS)]
    return parameter_bytes_of(arguments.model)
