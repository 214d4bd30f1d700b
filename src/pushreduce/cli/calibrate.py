"""Measures the cluster that it is started on, in about a minute, and writes what the simulated cluster needs to know.

    mpirun -np 4 python scripts/calibrate --output cluster.yaml --model resnet50 --image-size 224
    mpirun -np 4 python scripts/calibrate --output cluster.yaml --step-seconds 0.29 --step-jitter 0.1

Start it as training is started, with the same hosts and ranks, on machines that do nothing else. It measures the
computation of a step (or takes your numbers), messages, averages through Horovod and puts through the mailbox, over
sizes; fits a cluster model to all of them; and prints how well that explains each. Beside the YAML file, which
scripts/plan reads, lies a CSV file with the times. Exit code 2: what the user can put right, in one line.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from pushreduce import workloads
from pushreduce.communication.mpi import connection
from pushreduce.communication.mpi.health import shutdown
from pushreduce.settings.section import SettingsError
from pushreduce.training.settings.optimizer import OptimizerSettings
from pushreduce.training.settings.run import Settings, check, run_settings
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.settings import DataSettings

if TYPE_CHECKING:
    import torch

    from pushreduce.communication.interface.communicator import Communicator
    from pushreduce.simulation.calibration import Calibration

SMALLEST_BUDGET_SECONDS = 1.0


def main() -> None:
    """Measures, fits, writes and prints."""
    arguments, problem = None, ""
    try:
        arguments = parse(sys.argv[1:])
    except SettingsError as error:
        problem = str(error)
    communicator = connection.connect(problem)
    assert arguments is not None
    from pushreduce.cli import calibration_report as report
    from pushreduce.communication.interface.agreement import agree_with_root

    try:
        agree_with_root(communicator, lambda: check_output(arguments.output))
        with Progress(communicator.rank == 0) as progress:
            calibration, is_one_host = calibrate(arguments, communicator, progress.say)
        agree_with_root(communicator, lambda: report.write(calibration, arguments.output))
    except ValueError as error:  # on all ranks alike
        shutdown.exit_with_bad_input(str(error))
    if communicator.rank == 0:
        report.print_times(calibration)
        report.print_numbers(calibration, arguments.output, is_one_host)
    shutdown.shut_down()


class Parser(argparse.ArgumentParser):
    """Raises what is wrong, for all ranks to say once."""

    def error(self, message: str) -> NoReturn:
        raise SettingsError(f"{message}; see scripts/calibrate --help")


def parse(words: list[str]) -> argparse.Namespace:
    """The command line, checked; SettingsError where it is wrong."""
    parser = Parser(
        prog="calibrate",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--output", type=Path, required=True, metavar="FILE.yaml", help="the cluster model")
    parser.add_argument(
        "--budget-seconds", type=float, default=60.0, help="for measuring (default: %(default)s)"
    )
    given = parser.add_argument_group("the computation of a step, given")
    given.add_argument("--step-seconds", type=float, help="mean; nothing is computed")
    given.add_argument(
        "--step-jitter", type=float, help="standard deviation relative to the mean (default: 0)"
    )
    measured = parser.add_argument_group("the computation of a step, measured: options of src/train.py")
    measured.add_argument("--model", help=f"default: {DataSettings.model}")
    measured.add_argument("--dataset", help="default: synthetic")
    measured.add_argument("--data-dir")
    measured.add_argument("--image-size", type=int)
    measured.add_argument("--num-loader-workers", type=int)
    measured.add_argument("--batch-size-per-rank", type=int, help="default: 32")
    arguments = parser.parse_args(words)
    if arguments.output.suffix not in (".yaml", ".yml"):
        raise SettingsError(f"--output {arguments.output}: give a name that ends in .yaml")
    if not SMALLEST_BUDGET_SECONDS <= arguments.budget_seconds <= 1e6:
        raise SettingsError(
            f"--budget-seconds is {arguments.budget_seconds}: give {SMALLEST_BUDGET_SECONDS:g} or more"
        )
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
            f"--{option} has no effect with --step-seconds, which is not measured: remove one"
        )
    if not 0 < arguments.step_seconds <= 1e6:
        raise SettingsError(f"--step-seconds is {arguments.step_seconds}: it must lie above 0")
    arguments.step_jitter = arguments.step_jitter or 0.0
    if not 0 <= arguments.step_jitter <= 10:
        raise SettingsError(f"--step-jitter is {arguments.step_jitter}: it must lie in [0, 10]")
    return arguments


def check_data(chosen: dict[str, object]) -> Settings:
    """As training would check them; the data set is made up unless it is named."""
    chosen = {"dataset": "synthetic", "batch_size_per_rank": 32, **chosen}
    images = {name: chosen.pop(name) for name in ("image_size",) if name in chosen}
    try:
        workloads.spec(str(chosen["dataset"]))
    except ValueError as error:
        raise SettingsError(f"--dataset: {error}") from error
    settings = run_settings(data=DataSettings(**chosen), images=ImageSettings(**images))  # type: ignore[arg-type]
    check(settings)
    return settings


def check_output(path: Path) -> None:
    """Before a minute is spent."""
    if not path.parent.is_dir():
        raise ValueError(f"{path.parent} is no directory; make it or choose another --output")
    for each in (path, path.with_suffix(".csv")):
        if each.is_dir() or not os.access(path.parent, os.W_OK):
            raise ValueError(f"{each} cannot be written: choose another --output")


def calibrate(
    arguments: argparse.Namespace, communicator: Communicator, say: Callable[[str], None]
) -> tuple[Calibration, bool]:
    """The calibration, on all ranks, and whether all are on one host."""
    import torch

    from pushreduce.cli.train import choose_device
    from pushreduce.communication.mpi.collectives.plain_mpi import PlainMPI
    from pushreduce.simulation.calibration import StepTimes, fit, fit_steps
    from pushreduce.simulation.measurement import Measurer

    device = torch.device("cpu")
    if arguments.step_seconds is None:
        device = choose_device("auto", communicator)
    measurer = Measurer(
        communicator, PlainMPI(communicator), budget_seconds=arguments.budget_seconds, say=say, device=device
    )
    samples = measurer.messages() + measurer.sums() + measurer.averages() + measurer.puts()
    samples += measurer.in_host_sums()
    if arguments.step_seconds is None:
        steps = fit_steps(measurer.steps(build_step(arguments.settings, communicator, device)))
    else:
        steps = StepTimes(arguments.step_seconds, arguments.step_jitter)
    calibration = fit(
        samples, num_hosts=measurer.num_hosts, ranks_per_host=measurer.ranks_per_host, steps=steps
    )
    return calibration, measurer.is_one_host


def build_step(settings: Settings, communicator: Communicator, device: torch.device) -> Callable[[], None]:
    """A step of this rank as in training, without communication; AgreedError where it cannot be built."""
    from dataclasses import replace

    import torch

    from pushreduce.communication.interface.agreement import build_on_all
    from pushreduce.training.model import initial_model
    from pushreduce.training.schedule import build_optimizer
    from pushreduce.workloads import build_workload

    data, images = settings.data, settings.of_workload
    if data.dataset == "synthetic":  # enough for a batch a rank
        num_samples = max(images.num_synthetic_samples, (data.batch_size_per_rank or 1) * communicator.size)
        images = replace(images, num_synthetic_samples=num_samples)
    workload = build_on_all(
        communicator,
        lambda: build_workload(data, images, seed=0, rank=communicator.rank, size=communicator.size),
    )
    model = build_on_all(communicator, lambda: initial_model(settings, workload, device))
    optimizer = build_optimizer(OptimizerSettings(base_lr=1e-3), model)
    batches = workload.train_batches()

    def take_step() -> None:
        try:
            batch = next(batches).to(device, torch.float32)
        except ValueError as error:  # an unreadable file, met by this rank alone
            communicator.abort(f"error: rank {communicator.rank}: {error}", shutdown.BAD_INPUT)
        optimizer.zero_grad()
        workload.loss(model, batch).backward()
        optimizer.step()
        if device.type == "cuda":
            torch.cuda.synchronize(device)

    return take_step


class Progress:
    """What is being measured: a bar on a terminal, a line each elsewhere."""

    def __init__(self, is_shown: bool) -> None:
        from tqdm import tqdm

        from pushreduce.simulation import measurement as m

        self._is_shown = is_shown
        num_stages = 2 + len(m.MESSAGE_BYTES) + len(m.AVERAGE_BYTES) + len(m.PUT_BYTES) + len(m.IN_HOST_BYTES)
        self._bar = None
        if is_shown and sys.stderr.isatty():
            self._bar = tqdm(total=num_stages, bar_format="{l_bar}{bar}| {elapsed}{postfix}")

    def say(self, text: str) -> None:
        """`text` comes next."""
        if self._bar is not None:
            self._bar.set_postfix_str(text, refresh=False)
            self._bar.update()
        elif self._is_shown:
            sys.stderr.write(f"measuring {text}\n")  # at once: launchers label every piece that they get
            sys.stderr.flush()

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.close()
