"""The messages that rank 0 prints at the start and the end of a run, on the terminal and in `log.txt`.

On rank 0, every log message of the package goes to both. Other ranks log to the terminal only.
"""

from __future__ import annotations

import io
import json
import logging
import os
import shlex
import sys
import threading
from pathlib import Path
from typing import Any

from tqdm import tqdm

from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.worker.gossip_facts import describe_graph_of, gossip_of
from pushreduce.algorithms.worker.join_facts import memory_model_sizes
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training import launchers
from pushreduce.research.training.class_counts import ClassCounts
from pushreduce.research.training.learning_checks import learning_warnings
from pushreduce.research.training.replication.saved_run import DEFAULT_PARENT
from pushreduce.research.training.reporting.append_only_file import AppendOnlyFile, OnFailure
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.reporting.summary import Summary, print_summary, summarise, write_summary
from pushreduce.research.training.reporting.view import RunView
from pushreduce.research.training.run import Run, describe_workers
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.run import Settings
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.section import leaves, option

logger = logging.getLogger(__name__)


class _TerminalHandler(logging.StreamHandler):
    """A log handler that writes above the progress bar, if one is displayed."""

    def emit(self, record: logging.LogRecord) -> None:
        with tqdm.external_write_mode(file=sys.stderr):
            # Write the line in one call, because launchers prefix every piece of output with the rank.
            sys.stderr.write(self.format(record) + "\n")
            sys.stderr.flush()


class _LogFileHandler(logging.Handler):
    """A log handler for `log.txt`. It replaces `logging.FileHandler`, which prints a traceback if the disk is full."""

    def __init__(self, path: Path, on_failure: OnFailure | None) -> None:
        super().__init__()
        self._file = AppendOnlyFile(path, on_failure=on_failure)

    def emit(self, record: logging.LogRecord) -> None:
        self._file.write(f"{self.format(record)}\n".encode())
        self._file.flush()


def open_log(
    run_directory: RunDirectory, communicator: Communicator, on_failure: OnFailure | None = None
) -> None:
    """Sends the package's log to the terminal and, on rank 0, to `log.txt`. See `AppendOnlyFile` for `on_failure`."""
    # tqdm's own lock is a named semaphore, about which Python would warn below an error's line if the job aborts.
    tqdm.set_lock(threading.RLock())
    package = logging.getLogger("pushreduce")
    package.setLevel(logging.INFO if communicator.rank == 0 else logging.WARNING)
    terminal = _TerminalHandler()
    terminal.setFormatter(logging.Formatter("%(message)s"))
    package.addHandler(terminal)
    if communicator.rank == 0:
        file = _LogFileHandler(run_directory.log_txt, on_failure)
        file.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        package.addHandler(file)


def announce(settings: Settings, run: Run, environment: list[dict[str, Any]]) -> None:
    """Saves the run's settings and environment, opens `run.view` and logs a short description of the run.

    Call it on rank 0 before the first step.

    Args:
        environment: The result of `describe_environment` on each rank, in rank order. Only rank 0's has to be whole.
    """
    run_directory = run.run_directory
    write_environment(run_directory, environment, run.algorithm.worker_of_rank)
    for name, content in run.workload.files_of_model().items():
        write_atomically(run_directory.path / name, content)
    run.view = RunView(
        run.settings.for_workers(run.algorithm.progress.size),
        run_directory,
        run.run_metadata,
        num_samples=round(settings.training.epochs * run.workload.num_train_samples),
        resumed_from_samples=run.resumed_from_samples,
        on_failure=run.on_disk_failure,
    )
    # A resumed run saves the options given this time. Defaults that depend on the number of workers are saved as
    # values, so that the run keeps them if it is resumed with a different number.
    run_directory.save_settings(settings.for_workers(run.algorithm.progress.size))
    settings = run.settings  # A checkpoint may have brought a later choice of `auto`.
    workload = run.workload
    num_parameters = run.algorithm.parameters.num_elements
    logger.info(
        "training %s (%s parameters) on %s (%s training %s) until epoch %g",
        settings.data.model,
        f"{num_parameters:,}"
        + (" trainable" if workload.is_pretrained and not workload.is_full_fine_tuning else ""),
        settings.data.dataset,
        f"{workload.num_train_samples:,}",
        workload.sample_noun,
        settings.training.epochs,
    )
    workers = describe_workers(run.algorithm.progress.size, run.communicator.size)
    logger.info("using %s with %s and %s", settings.algorithm, workers, _describe_step(run))
    logger.info("the learning rate peaks at %.3g%s", run.learning_rate.peak, _origin_of_rate(run))
    if settings.training.compile:
        logger.info("the first step and the first evaluation compile the model, which can take minutes")
    if settings.join is not None:
        logger.info("this host joins %s, and its sample counts are those of all hosts", settings.join)
    elif run.communicator.size == 1:
        logger.info("this rank trains alone")
    payload, memory = model_sizes(settings, run.algorithm)
    if run.algorithm.progress.size > 1:
        for default in options_by_default(settings, run.algorithm.progress.size):
            logger.info("the default for this number of workers and this optimizer is %s", default)
        megabytes = num_parameters * run.algorithm.parameters.payload_dtype.itemsize / 1e6
        if graph := describe_graph_of(run.algorithm):
            logger.info("%s", graph)
        costs = [f"sends {payload * megabytes:.3g} MB per exchange"] if payload is not None else []
        if memory is not None:
            costs.append(f"needs {memory * megabytes:.3g} MB beyond the model, gradients and optimizer state")
        if costs:
            logger.info("each worker %s", " and ".join(costs))
    if (decay := settings.optimizer.ema_decay) is not None:
        samples = settings.optimizer.reference_batch_size / (1 - decay)
        logger.info(
            "the run evaluates and saves a moving average of the consensus model over about %.3g epochs",
            samples / workload.num_train_samples,
        )
    if workload.class_counts is not None:
        counts = ClassCounts(workload.class_counts, run.algorithm.worker_of_rank)
        write_atomically(run_directory.class_counts_csv, counts.as_csv().encode())
        run.view.tensorboard.figure("workers/class counts", counts.figure(), run.resumed_from_samples)
        for line in (
            *counts.lines(),
            f"  all workers and classes are in {run_directory.class_counts_csv.name}",
        ):
            logger.info("%s", line)
    for line in (
        *learning_warnings(run),
        *emulated_host_notes(settings, environment),
    ):
        logger.warning(line)
    for metric in workload.metrics:
        if metric.definition:
            logger.info("%s is measured as %s", metric.title, metric.definition)
    if run.resumed_from_samples:
        logger.info("resumed at epoch %.2f", run.resumed_from_samples / workload.num_train_samples)
    if run_directory.replica is not None and run_directory.replica.disks.are_several:
        logger.info(
            "the ranks see %d separate disks, so each keeps a checkpoint of its own and rank 0 collects the run",
            len(run_directory.replica.disks.leaders),
        )
    if not settings.dry_run:
        logger.info("run directory: %s", run_directory.path)
        logger.info("to watch it:   tensorboard --logdir %s", shlex.quote(str(run_directory.path)))


def _describe_step(run: Run) -> str:
    samples = f"{run.samples_per_step} {run.workload.sample_noun}"
    if run.parts is None:
        return f"{samples} per rank in each step"
    size = run.workload.batch_size_per_rank
    at_once = f", at most {size} at once" if size < run.samples_per_step else ""
    return f"{samples} in each step{run.parts.description}{at_once}"


def _origin_of_rate(run: Run) -> str:
    own = run.settings.optimizer
    size = run.communicator.size
    if run.learning_rate.is_limited:
        return f", because --max-lr-scaling {own.max_lr_scaling:g} keeps further ranks from raising it"
    if own.learning_rate is not None or run.learning_rate.peak == own.base_lr:
        return ""
    if own.global_batch_size is not None:
        return ", which is --base-lr scaled to --global-batch-size"
    if (num_ranks := own.lr_scaling_ranks or size) < size:
        return f", which is --base-lr scaled to {num_ranks} of the {size} ranks (--lr-scaling-ranks)"
    return ", which is --base-lr scaled to the batches of all ranks"


def options_by_default(settings: Settings, num_workers: int) -> list[str]:
    """Returns the algorithm's options, with their values, that differ between `num_workers` workers and one."""
    for_one, for_all = (settings.for_workers(count).of_algorithm for count in (1, num_workers))
    if for_one == for_all:
        return []
    return [f"{option(name)} {value}" for name, value in leaves(for_all) if value != getattr(for_one, name)]


def model_sizes(settings: Settings, algorithm: Algorithm) -> tuple[float | None, float | None]:
    """Returns the size of a worker's message and the worker's extra memory, both as multiples of the model's size.

    The extra memory excludes the model, the gradients and the optimizer state. The algorithm's spec may declare both,
    unless they depend on the graph.
    """
    spec = algorithms.spec(settings.algorithm)
    own = settings.for_workers(algorithm.progress.size).of_algorithm
    shapes = [parameter.shape for parameter in algorithm.parameters.parameters]
    has_average = settings.optimizer.ema_decay is not None
    if (gossip := gossip_of(algorithm)) and (sizes := gossip.model_sizes) is not None:
        return sizes[0], sizes[1] + has_average
    memory = spec.memory_model_sizes(own) if settings.join is None else memory_model_sizes(own.num_fragments)
    return spec.payload_model_sizes(own, shapes), None if memory is None else memory + has_average


def emulated_host_notes(settings: Settings, by_rank: list[dict[str, Any]]) -> list[str]:
    """Returns a note on how to read the timings of a run on an emulated cluster, or an empty list on real hosts."""
    time_stretch = by_rank[0]["time_stretch"]
    slowness = {of_rank["host"]["name"]: of_rank["host"]["slowness"] for of_rank in by_rank}
    slow = [
        f"{name} takes {factor:g}x as long to compute" for name, factor in slowness.items() if factor != 1
    ]
    stretched = [f"time is stretched by {time_stretch:g}"] if time_stretch != 1 else []
    facts = ", ".join(stretched + slow)
    if not facts:
        return []
    if settings.emulation.emulated_step_seconds == 0:
        return [
            f"warning: {facts} in this emulated cluster, but real computation is not slowed down: "
            "set --emulated-step-seconds"
        ]
    if time_stretch == 1:
        return [f"emulated cluster: {facts}"]
    return [f"emulated cluster: {facts}. All times below are stretched, so divide them by {time_stretch:g}"]


def write_environment(
    run_directory: RunDirectory, by_rank: list[dict[str, Any]], worker_of_rank: list[int]
) -> None:
    """Writes `environment.json` with rank 0's environment, the worker of each rank, and the ranks of each host."""
    hosts: dict[str, dict[str, Any]] = {}
    for rank, environment in enumerate(by_rank):
        host = environment["host"]
        hosts.setdefault(host["name"], {**host, "ranks": []})["ranks"].append(rank)
    described = {name: value for name, value in by_rank[0].items() if name != "host"}
    described["worker_of_rank"] = worker_of_rank
    described["hosts"] = list(hosts.values())
    write_atomically(run_directory.environment_json, (json.dumps(described, indent=2) + "\n").encode())


def conclude(settings: Settings, run: Run, *, ended: bool, start_command: str, **facts: Any) -> None:
    """Writes the summary and the plot, and logs how to resume or extend the run. Call it on rank 0.

    Args:
        ended: Whether the run reached its end. If it did not, neither the summary nor the plot is written.
        start_command: The command that starts this program, without its options.
        facts: Further entries of the summary. They include `commit` (the program's git commit) and
            `num_skipped_files` (the corrupt files that all ranks have skipped since this process started).
    """
    num_ranks = run.communicator.size
    directory = run.run_directory
    payload, memory = model_sizes(settings, run.algorithm)
    # Reading the metrics of many ranks can take minutes, and a job that was asked to stop may not have that long.
    others = [rank for rank in run.recorded_ranks if rank > 0] if ended else []
    summary = summarise(
        read_records(directory.metrics(0)),
        [read_records(directory.metrics(rank)) for rank in others],
        algorithm=settings.algorithm,
        dataset=settings.data.dataset,
        model=settings.data.model,
        num_ranks=num_ranks,
        num_workers=run.num_workers,
        payload_model_sizes=payload,
        memory_model_sizes=memory,
        ema_decay=settings.optimizer.ema_decay,
        seed=settings.seed,
        **run.facts_of_joining,
        **({"validation_loss_before": run.validation_loss_before} if run.workload.is_pretrained else {}),
        **facts,
    )
    if facts["num_skipped_files"]:
        logger.warning("skipped %d corrupt files", facts["num_skipped_files"])
    assert run.view is not None
    run.view.close(summary)
    resume = resume_command(start_command, run)
    where = ", on every host with its own node rank" if "--node-rank" in resume.replace("_", "-") else ""
    if not ended and launchers.is_started_over_ssh():
        # The job may be restarting for a new host. Otherwise the user's terminal says how to resume.
        logger.info("the run has saved a checkpoint")
        return
    if not ended:
        logger.info(
            "the run stopped before its end and saved a checkpoint. To resume%s:\n  %s", where, resume
        )
        return
    write_summary(directory.summary_json, summary)
    draw_curves([directory.path], directory.curves_png)
    print_summary(summary)
    _write_to_log_file(summary)
    model = directory.exported_model if run.workload.exports else directory.model_pt
    logger.info("final model: %s", _for_user(model))
    logger.info("plots:       %s", _for_user(directory.curves_png))
    logger.info("TensorBoard: tensorboard --logdir %s", shlex.quote(str(_for_user(directory.path))))
    unit, flag = ("steps", "--max-steps") if settings.training.max_steps else ("epochs", "--epochs")
    logger.info("to train for longer, up to N %s in total%s:\n  %s %s N", unit, where, resume, flag)


def _for_user(path: Path) -> Path:
    """Returns where the user finds a result. `run --ssh` fetches those in the working directory into the user's own."""
    if launchers.is_started_over_ssh() and path.is_relative_to(Path.cwd()):
        return path.relative_to(Path.cwd())
    return path


def draw_curves(run_dirs: list[Path], png: Path) -> None:
    """Plots the runs. It imports matplotlib, which only rank 0 needs, and only at the end."""
    from pushreduce.research.training.reporting import curves

    curves.draw_curves(run_dirs, png)


def _write_to_log_file(summary: Summary) -> None:
    """Keeps the table, because a resumed run replaces `summary.json`. The terminal has shown it on standard output."""
    table = io.StringIO()
    print_summary(summary, table)
    record = logger.makeRecord(
        logger.name, logging.INFO, "", 0, "summary:%s", (table.getvalue().rstrip(),), None
    )
    for handler in logging.getLogger("pushreduce").handlers:
        if isinstance(handler, _LogFileHandler):
            handler.handle(record)


def resume_command(start_command: str, run: Run) -> str:
    """Returns a command that resumes the run from any directory, which may be needed for its relative paths."""
    command = f"{start_command} {resume_options(run)}"
    if launchers.is_started_over_ssh():  # This host's working directory is only a copy of the user's.
        return command
    data = run.settings.data
    paths = [value for name, value in leaves(run.settings) if isinstance(value, str) and name != "run_dir"]
    paths += [*command.replace("'", " ").split(), data.data_dir or f"data/{data.dataset}"]
    if any(not os.path.isabs(path) and os.path.exists(path) for path in paths):
        return f"env -C {shlex.quote(os.getcwd())} {command}"
    return command


def resume_options(run: Run) -> str:
    """Returns the options that resume the run from its newest checkpoint."""
    path = run.run_directory.path
    replica = run.run_directory.replica
    if replica is not None and replica.disks.are_several:  # The absolute path may differ between the hosts.
        path = Path(run.settings.run_dir or DEFAULT_PARENT / path.name)
    options = f"--run-dir {shlex.quote(str(_for_user(path)))} --resume"
    if run.settings.training.backend != "auto":  # It is not taken from the saved settings.
        options += f" --backend {run.settings.training.backend}"
    if run.settings.trace:
        options += " --no-trace"  # A trace cannot be resumed.
    return options
