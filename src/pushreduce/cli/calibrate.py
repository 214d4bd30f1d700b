"""Measures the cluster that it runs on, in about a minute, and writes a cluster file for `simulate` and `plan`.

    mpirun -np 4 pushreduce calibrate --output cluster.yaml --model resnet50 --image-size 224
    mpirun -np 4 pushreduce calibrate --output cluster.yaml --step-seconds 0.29 --step-jitter 0.1

Start it like a training job, with the same hosts and ranks, on machines that are otherwise idle. It measures the
compute time of a step, unless you give it. It also times messages, Horovod all-reduces and one-sided puts of several
sizes, which give the links' rate and round-trip time, and the speed of arithmetic on the training device. It then fits
a cluster model and prints how well the model explains each measurement. The measured times are written to a CSV file
next to the cluster file. The exit code is 2 after a mistake in the options.
"""

from __future__ import annotations

import argparse
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from pushreduce import workloads
from pushreduce.communication.mpi import connection
from pushreduce.communication.runtime.health import shutdown
from pushreduce.research.training.settings.run import Settings, check, run_settings
from pushreduce.settings import section
from pushreduce.settings.command_line import Parser, add_options, with_values
from pushreduce.settings.section import Section, SettingsError
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.own import files
from pushreduce.workloads.settings import DataSettings

SMALLEST_BUDGET_SECONDS = 1.0


def main() -> None:
    """Measures the cluster, writes the files and prints the report."""
    arguments = None
    problem = ""
    try:
        arguments = parse(sys.argv[1:])
    except SettingsError as error:
        problem = str(error)
    communicator = connection.connect(problem)
    assert arguments is not None
    from pushreduce.communication.interface.agreement import agree_with_root
    from pushreduce.research.simulation import calibration_report as report
    from pushreduce.research.simulation.calibration import StepTimes
    from pushreduce.research.simulation.calibration_run import Progress, measure_cluster

    is_given = arguments.step_seconds is not None
    try:
        agree_with_root(communicator, lambda: check_output(arguments.output))
        step = StepTimes(arguments.step_seconds, arguments.step_jitter) if is_given else arguments.settings
        with Progress(communicator.rank == 0) as progress:
            calibration, is_one_host = measure_cluster(
                communicator, step, budget_seconds=arguments.budget_seconds, say=progress.say
            )
        agree_with_root(communicator, lambda: report.write(calibration, arguments.output))
    except ValueError as error:  # All ranks raise it.
        shutdown.exit_with_bad_input(str(error))
    if communicator.rank == 0:
        report.print_times(calibration)
        report.print_numbers(calibration, arguments.output, is_one_host)
    shutdown.shut_down()


@dataclass(frozen=True)
class _Options(Section):
    budget_seconds: float = 60.0
    """The time to spend on measuring."""
    step_seconds: float | None = None
    """The mean compute time of a step. If it is given, no step is measured."""
    step_jitter: float | None = None
    """The standard deviation of a step's compute time, relative to the mean. (default: 0)"""

    INTERVALS: ClassVar[dict[str, str]] = {
        "budget_seconds": f"[{SMALLEST_BUDGET_SECONDS:g}, 1e6]",
        "step_seconds": "(0, 1e6]",
        "step_jitter": "[0, 10]",
    }


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce calibrate", description=__doc__)
    parser.add_argument(
        "--output", type=Path, required=True, metavar="FILE.yaml", help="The cluster file to write."
    )
    add_options(parser, _Options())
    measured = parser.add_argument_group(
        "Measuring the compute time of a step, with options of `pushreduce train`"
    )
    measured.add_argument("--model", metavar="NAME", help="The model. The default depends on the data set.")
    measured.add_argument("--dataset", metavar="NAME", help="The data set. (default: synthetic)")
    measured.add_argument("--data-dir", metavar="PATH", help="The directory of the data set's files.")
    measured.add_argument("--image-size", type=int, metavar="N", help="The side of an image in pixels.")
    measured.add_argument(
        "--num-loader-workers", type=int, metavar="N", help="The number of data-loading processes per rank."
    )
    measured.add_argument(
        "--batch-size-per-rank", type=int, metavar="N", help="The batch size of one rank. (default: 32)"
    )
    return parser


def parse(words: list[str]) -> argparse.Namespace:
    """Returns the checked arguments, or raises SettingsError."""
    arguments = build_parser().parse_or_raise(words)
    if arguments.output.suffix not in (".yaml", ".yml"):
        raise SettingsError(f"--output {arguments.output}: give a name that ends in .yaml")
    section.check(with_values(_Options(), vars(arguments)))
    names = ("model", "dataset", "data_dir", "image_size", "num_loader_workers", "batch_size_per_rank")
    chosen = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.step_seconds is None:
        if arguments.step_jitter is not None:
            raise SettingsError(
                "--step-jitter belongs to --step-seconds: give both, or neither to measure them"
            )
        arguments.settings = check_data(chosen)
        return arguments
    if chosen:
        option = next(iter(chosen)).replace("_", "-")
        raise SettingsError(
            f"--{option} has no effect with --step-seconds, because no step is measured then: remove one"
        )
    arguments.step_jitter = arguments.step_jitter or 0.0
    return arguments


def check_data(chosen: dict[str, object]) -> Settings:
    """Returns the settings of the measured step, checked as for training. The data set defaults to synthetic."""
    chosen = {"dataset": "synthetic", "batch_size_per_rank": 32, **chosen}
    for flag in files.OPTIONS:
        files.register_named_by_user(str(chosen.get(flag.removeprefix("--"))), flag)
    images = {name: chosen.pop(name) for name in ("image_size",) if name in chosen}
    try:
        workloads.spec(str(chosen["dataset"]))
    except ValueError as error:
        raise SettingsError(f"--dataset: {error}") from error
    settings = run_settings(data=DataSettings(**chosen), images=ImageSettings(**images))  # type: ignore[arg-type]
    check(settings)
    return settings


def check_output(path: Path) -> None:
    """Raises ValueError if the output cannot be written, so that no time is wasted on measuring."""
    if not path.parent.is_dir():
        raise ValueError(f"{path.parent} is not a directory: create it or choose another --output")
    for output in (path, path.with_suffix(".csv")):
        if output.is_dir() or not os.access(path.parent, os.W_OK):
            raise ValueError(f"{output} cannot be written: choose another --output")
