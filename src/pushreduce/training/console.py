"""What rank 0 says at the beginning and at the end of a run, on the terminal and in `log.txt`.

Everything that is logged anywhere in the package goes to both; what the other ranks log goes to the terminal only.
"""

from __future__ import annotations

import json
import logging
import shlex
import sys
from pathlib import Path
from typing import Any

from tqdm import tqdm

from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.section import leaves, option
from pushreduce.training.reporting.append_only_file import AppendOnlyFile, OnFailure
from pushreduce.training.reporting.curves import draw_curves
from pushreduce.training.reporting.metrics import read_records
from pushreduce.training.reporting.summary import print_summary, summarise, write_summary
from pushreduce.training.reporting.view import RunView
from pushreduce.training.run import Run
from pushreduce.training.run_directory import RunDirectory
from pushreduce.training.run_state import describe_workers
from pushreduce.training.settings.run import Settings

logger = logging.getLogger(__name__)


class _BesideProgressBar(logging.StreamHandler):
    """Writes lines above a progress bar that is on display."""

    def emit(self, record: logging.LogRecord) -> None:
        with tqdm.external_write_mode(file=sys.stderr):
            sys.stderr.write(self.format(record) + "\n")  # at once: launchers label every piece that they get
            sys.stderr.flush()


class _LogFile(logging.Handler):
    """Python's own prints a traceback where the disk is full."""

    def __init__(self, path: Path, on_failure: OnFailure | None) -> None:
        super().__init__()
        self._file = AppendOnlyFile(path, on_failure=on_failure)

    def emit(self, record: logging.LogRecord) -> None:
        self._file.write(f"{self.format(record)}\n".encode())
        self._file.flush()


def open_log(
    run_directory: RunDirectory, communicator: Communicator, on_failure: OnFailure | None = None
) -> None:
    """Sends the package's log to the terminal and, on rank 0, to `log.txt`; `on_failure` as of `AppendOnlyFile`."""
    package = logging.getLogger("pushreduce")
    package.setLevel(logging.INFO if communicator.rank == 0 else logging.WARNING)
    terminal = _BesideProgressBar()
    terminal.setFormatter(logging.Formatter("%(message)s"))
    package.addHandler(terminal)
    if communicator.rank == 0:
        file = _LogFile(run_directory.log_txt, on_failure)
        file.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        package.addHandler(file)


def announce(settings: Settings, run: Run, environment: list[dict[str, Any]]) -> None:
    """The run on disk and in a few lines, before its first step; from then on `run` is shown. On rank 0.

    Args:
        environment: of every rank, as from `describe_environment`.
    """
    run_directory = run.run_directory
    write_environment(run_directory, environment, run.algorithm.worker_of_rank)
    for name, content in run.workload.files_of_model().items():
        write_atomically(run_directory.path / name, content)
    run.view = RunView(
        settings,
        run_directory,
        run.run_metadata,
        num_samples=round(settings.training.epochs * run.workload.num_train_samples),
        resumed_from_samples=run.resumed_from_samples,
        on_failure=run.on_disk_failure,
    )
    # Of a resumed run with the options given now. It keeps its defaults where it goes on with other workers.
    run_directory.save_settings(settings.for_workers(run.algorithm.progress.size))
    workload = run.workload
    num_parameters = run.algorithm.parameters.num_elements
    logger.info(
        "%s with %s: %s (%s training %s), %s (%s parameters), %d %s a rank and step, %g epochs",
        settings.algorithm,
        describe_workers(run.algorithm.progress.size, run.communicator.size),
        settings.data.dataset,
        f"{workload.num_train_samples:,}",
        workload.sample_noun,
        settings.data.model,
        f"{num_parameters:,}",
        run.samples_per_step,
        workload.sample_noun,
        settings.training.epochs,
    )
    payload, memory = model_sizes(settings, run.algorithm)
    if run.algorithm.progress.size > 1:
        for words in options_by_default(settings, run.algorithm.progress.size):
            logger.info("the default for these workers and their optimizer is %s", words)
        megabytes = num_parameters * run.algorithm.parameters.payload_dtype.itemsize / 1e6
        logger.info(
            "a worker sends %.3g MB at a time; beside model, gradients and optimizer it needs %.3g MB",
            payload * megabytes,
            memory * megabytes,
        )
    if (decay := settings.optimizer.ema_decay) is not None:
        samples = settings.optimizer.reference_batch_size / (1 - decay)
        logger.info(
            "evaluated and saved is the consensus model's moving average over about %.3g epochs",
            samples / workload.num_train_samples,
        )
    for line in (*about_warm_up(run), *about_emulated_hosts(settings, environment)):
        logger.warning(line)
    for metric in workload.metrics:
        if metric.definition:
            logger.info("%s is measured as %s", metric.title, metric.definition)
    if run.resumed_from_samples:
        logger.info("resumed at epoch %.2f", run.resumed_from_samples / workload.num_train_samples)
    logger.info("run directory %s", run_directory.path)
    logger.info("watch it:     tensorboard --logdir %s", shlex.quote(str(run_directory.path)))


def about_warm_up(run: Run) -> list[str]:
    """A warning where the learning rate never reaches its peak; no error, since recipes are tried out so."""
    rate = run.learning_rate
    if rate.warmup_epochs <= rate.epochs:
        return []
    name = "--warmup-epochs" if rate.settings.warmup_epochs else "--warmup-steps"
    return [f"the run ends in its warm-up of {rate.warmup_epochs:.3g} epochs: lower {name} or raise --epochs"]


def options_by_default(settings: Settings, num_workers: int) -> list[str]:
    """Those of the algorithm that so many workers have otherwise than one, each with its value."""
    of_one, of_all = (settings.for_workers(count).of_algorithm for count in (1, num_workers))
    if of_one == of_all:
        return []
    return [f"{option(name)} {value}" for name, value in leaves(of_all) if value != getattr(of_one, name)]


def model_sizes(settings: Settings, algorithm: Algorithm) -> tuple[float, float]:
    """What a worker sends at a time, and its memory beside model, gradients and optimizer, as its room declares."""
    spec, own = (
        algorithms.spec(settings.algorithm),
        settings.for_workers(algorithm.progress.size).of_algorithm,
    )
    shapes = [each.shape for each in algorithm.parameters.parameters]
    has_average = settings.optimizer.ema_decay is not None
    return spec.payload_model_sizes(own, shapes), spec.memory_model_sizes(own) + has_average


def about_emulated_hosts(settings: Settings, by_rank: list[dict[str, Any]]) -> list[str]:
    """What to bear in mind when reading this run's times, or why they mean nothing; nothing on real hosts."""
    time_stretch = by_rank[0]["time_stretch"]
    slowness = {each["host"]["name"]: each["host"]["slowness"] for each in by_rank}
    slow = [f"{name} computes {factor:g} times as long" for name, factor in slowness.items() if factor != 1]
    facts = ", ".join([f"time is stretched by {time_stretch:g}"] * (time_stretch != 1) + slow)
    if not facts:
        return []
    if settings.emulation.emulated_step_seconds == 0:
        return [
            f"warning: {facts} in this emulated cluster, but without --emulated-step-seconds computation is as fast "
            "as ever"
        ]
    if time_stretch == 1:
        return [f"emulated cluster: {facts}"]
    return [
        f"emulated cluster: {facts}; all seconds from here on are stretched: divide them by {time_stretch:g}"
    ]


def write_environment(
    run_directory: RunDirectory, by_rank: list[dict[str, Any]], worker_of_rank: list[int]
) -> None:
    """`environment.json`: that of rank 0, the worker that each rank belongs to, and every host with its ranks."""
    hosts: dict[str, dict[str, Any]] = {}
    for rank, environment in enumerate(by_rank):
        host = environment["host"]
        hosts.setdefault(host["name"], {**host, "ranks": []})["ranks"].append(rank)
    described = {name: value for name, value in by_rank[0].items() if name != "host"}
    described["worker_of_rank"] = worker_of_rank
    described["hosts"] = list(hosts.values())
    write_atomically(run_directory.environment_json, (json.dumps(described, indent=2) + "\n").encode())


def conclude(settings: Settings, run: Run, *, ended: bool, start_command: str, **facts: Any) -> None:
    """Summary, curves and what to do next. On rank 0.

    Args:
        ended: whether the run reached its end.
        start_command: what a person would type before the options, to go on with the run.
        facts: further entries of the summary, `commit` (of the program) and `num_skipped_files` (corrupt ones, that all
            ranks have skipped since this process started) among them.
    """
    num_ranks = run.communicator.size
    directory = run.run_directory
    payload, memory = model_sizes(settings, run.algorithm)
    # Of many ranks and steps it takes minutes, which who was asked to stop may not have.
    others = [rank for rank in run.recorded_ranks if rank > 0] if ended else []
    summary = summarise(
        read_records(directory.metrics(0)),
        [read_records(directory.metrics(rank)) for rank in others],
        algorithm=settings.algorithm,
        dataset=settings.data.dataset,
        model=settings.data.model,
        num_ranks=num_ranks,
        num_workers=run.algorithm.progress.size,
        payload_model_sizes=payload,
        memory_model_sizes=memory,
        ema_decay=settings.optimizer.ema_decay,
        seed=settings.seed,
        **facts,
    )
    if facts["num_skipped_files"]:
        logger.warning("skipped %d corrupt files", facts["num_skipped_files"])
    assert run.view is not None
    run.view.close(summary)
    resume = f"{start_command} {resume_options(run)}"
    if not ended:
        logger.info("stopped before the end; the checkpoint is complete. To go on:\n  %s", resume)
        return
    write_summary(directory.summary_json, summary)
    draw_curves([directory.path], directory.curves_png)
    print_summary(summary)
    logger.info("model        %s", directory.model_pt)
    logger.info("curves       %s", directory.curves_png)
    logger.info("tensorboard --logdir %s", shlex.quote(str(directory.path)))
    logger.info("to train it for longer:\n  %s --epochs N", resume)


def launcher_command(communicator: Communicator) -> str:
    """What a person types before the options, to start this program on as many ranks."""
    size, local_size = communicator.size, communicator.local_size
    launcher = f"mpirun -np {size} " if size > 1 else ""
    if local_size < size:  # how the hosts were given is known to the launcher only
        launcher = f"scripts/launch -np {size} --hostfile FILE "
    return f"{launcher}python {shlex.quote(sys.argv[0])}"


def resume_options(run: Run) -> str:
    """The options that go on with the run from its newest checkpoint."""
    options = f"--run-dir {shlex.quote(str(run.run_directory.path))} --resume"
    if run.settings.trace:
        options += " --no-trace"  # a trace cannot go on
    return options
