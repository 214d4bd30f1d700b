"""Trains with real gradients on a simulated cluster, in one process and in virtual time.

    pushreduce simulate --num-workers 32 -- --algorithm sgp --tau 1 --emulated-step-seconds 0.18
    pushreduce simulate --cluster cluster.yaml -- --epochs 5
    pushreduce simulate -- --run-dir RUN --resume

The options of `pushreduce train` come after `--`. The run directory is like that of any other run, but its times are
virtual. Neither MPI nor Horovod is needed.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from pushreduce.cli.entry import fail
from pushreduce.research.training.settings import command_line
from pushreduce.research.training.settings.run import Settings
from pushreduce.research.training.settings.training import EmulationSettings
from pushreduce.settings.command_line import Parser, add_options
from pushreduce.settings.section import Section, SettingsError, check

if TYPE_CHECKING:
    from pushreduce.communication.simulated.cluster.model import ClusterModel

_DEFAULT_LINK_BITS_PER_SECOND = 10e9
_DEFAULT_LATENCY_SECONDS = 50e-6


@dataclass(frozen=True)
class _Options(Section):
    num_workers: int | None = None
    """The number of ranks. The default is that of the cluster file."""
    ranks_per_host: int | None = field(default=None, metadata={"metavar": "R"})
    """The number of ranks that share a host's link. The default is that of the cluster file, or 1."""
    cluster: Path | None = field(default=None, metadata={"metavar": "FILE"})
    """A cluster file from `pushreduce calibrate`. It gives the bandwidth, latency and overheads, and the
    step time unless --emulated-step-seconds does. With --resume, the default is the run's own cluster.
    Otherwise it has links of 10 Gbit/s, a latency of 50 us and no overheads.
    """
    straggler_slowness: float | None = field(default=None, metadata={"metavar": "FACTOR"})
    """Let the last rank take this many times as long to compute a step. It replaces that rank's factor in
    --emulated-rank-slowness or in the cluster file.
    """

    INTERVALS: ClassVar[dict[str, str]] = {
        "num_workers": "[1, inf)",
        "ranks_per_host": "[1, inf)",
        "straggler_slowness": EmulationSettings.INTERVALS["emulated_rank_slowness"],
    }


def build_parser() -> Parser:
    """Returns the parser of the options before `--`."""
    parser = Parser(
        "pushreduce simulate",
        usage="%(prog)s [--num-workers N] [--cluster FILE] [OPTIONS] -- [TRAINING OPTIONS]",
        description=__doc__,
    )
    add_options(parser, _Options())
    return parser


def main(argv: list[str] | None = None) -> None:
    """Runs the command with the arguments `argv`, which default to those of the process, and raises SystemExit."""
    arguments = sys.argv[1:] if argv is None else argv
    # A real cluster has the same default. It must be set before torch is imported, which a plug-in does.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    try:
        settings, model = parse(arguments)
    except SettingsError as error:
        fail(str(error))
    from pushreduce.communication.interface.agreement import AgreedError
    from pushreduce.communication.simulated.communicator import Aborted
    from pushreduce.research.simulation.simulated_run import train_simulated

    try:
        exit_code = train_simulated(settings, model)
    except AgreedError as error:
        fail(str(error))
    except Aborted as aborted:  # The reason has been printed.
        exit_code = aborted.exit_code
    sys.exit(exit_code)


def parse(arguments: list[str]) -> tuple[Settings, ClusterModel]:
    """Returns the checked settings and the cluster that the arguments ask for, or raises SettingsError."""
    split = arguments.index("--") if "--" in arguments else len(arguments)
    given, others = build_parser().parse_known_args(arguments[:split])
    own = _Options(**vars(given))
    check(own)
    if others:
        raise SettingsError(
            f"unknown option {others[0]}: training options come after `--`; see `pushreduce simulate --help`"
        )
    settings = command_line.parse(arguments[split + 1 :])
    if settings.evaluate is not None:
        raise SettingsError("--evaluate needs no cluster: use it with `pushreduce train`")
    if settings.training.device == "cuda":
        raise SettingsError(
            "--device cuda: simulated ranks share one process and compute on the CPU: leave it out"
        )
    if settings.data.num_loader_workers:
        raise SettingsError(
            "--num-loader-workers: simulated ranks share one process and load their data in it: leave it out"
        )
    model = _cluster_model(own, settings)
    # Copies of all ranks' states would fill one process, and no rank can compute while another one writes.
    settings = replace(settings, training=replace(settings.training, background_checkpoints=False))
    if settings.emulation == EmulationSettings() and model.step_seconds > 0:
        emulation = EmulationSettings(
            model.step_seconds * _batches_per_step(settings), model.step_jitter, model.rank_slowness
        )
        settings = replace(settings, emulation=emulation)
    if own.straggler_slowness is not None:
        emulation = _with_straggler(settings.emulation, own.straggler_slowness, model.num_ranks)
        settings = replace(settings, emulation=emulation)
    return settings, model


def _with_straggler(emulation: EmulationSettings, slowness: float, num_ranks: int) -> EmulationSettings:
    if emulation.emulated_step_seconds == 0:
        raise SettingsError(
            "a straggler needs steps that take time: give the cluster `step_seconds`, or add --emulated-step-seconds"
        )
    *others, _ = emulation.emulated_rank_slowness or (1.0,) * num_ranks
    return replace(emulation, emulated_rank_slowness=(*others, slowness))


def _batches_per_step(settings: Settings) -> float:
    """Returns how many of one rank's batches make up an emulated step.

    A cluster's step time is that of one rank's batch, but an emulated step is that of a whole global batch.
    """
    if (global_batch_size := settings.optimizer.global_batch_size) is None:
        return 1.0
    if settings.data.batch_size_per_rank is None:
        raise SettingsError(
            "with --global-batch-size, it is unknown for how many samples the cluster's step time holds: give that "
            "number as --batch-size-per-rank"
        )
    return global_batch_size / settings.data.batch_size_per_rank


def _cluster_model(own: _Options, settings: Settings) -> ClusterModel:
    from pushreduce.communication.simulated.cluster.model import ClusterModel, load_cluster_model

    if own.cluster is not None:
        model = load_cluster_model(own.cluster)
        if settings.resume:
            _refuse_other_cluster(model, Path(settings.run_dir or ""))
    elif settings.resume:
        model = _cluster_of(Path(settings.run_dir or ""))
    elif own.num_workers is not None:
        model = ClusterModel(
            num_hosts=own.num_workers,
            link_bits_per_second=_DEFAULT_LINK_BITS_PER_SECOND,
            latency_seconds=_DEFAULT_LATENCY_SECONDS,
            step_seconds=0.0,
        )
    else:
        raise SettingsError("the number of ranks is missing: give --num-workers N or --cluster FILE")
    num_ranks = own.num_workers or model.num_ranks
    ranks_per_host = own.ranks_per_host or model.ranks_per_host
    if num_ranks % ranks_per_host:
        raise SettingsError(
            f"{num_ranks} ranks cannot be divided into hosts of {ranks_per_host}: make --num-workers a multiple of "
            "--ranks-per-host"
        )
    try:
        return replace(model, num_hosts=num_ranks // ranks_per_host, ranks_per_host=ranks_per_host)
    except ValueError as error:
        raise SettingsError(str(error)) from error


def _refuse_other_cluster(model: ClusterModel, run: Path) -> None:
    """Refuses to mix the times of two clusters in one run. Only the number of ranks may change."""
    before = _cluster_of(run)
    if replace(model, num_hosts=before.num_hosts, ranks_per_host=before.ranks_per_host) != before:
        raise SettingsError(
            f"{run} was simulated on another cluster, whose times it holds: remove --cluster, or start a new run"
        )


def _cluster_of(run: Path) -> ClusterModel:
    """Returns the cluster that a run was simulated on."""
    from pushreduce.communication.simulated.cluster.model import ClusterModel
    from pushreduce.settings.file import dataclass_from_yaml

    path = run / "environment.json"
    try:
        simulated = json.loads(path.read_bytes()).get("simulated")
    except (OSError, ValueError) as error:
        raise SettingsError(f"{path} cannot be read ({error}): give --cluster FILE") from error
    if simulated is None:
        raise SettingsError(f"{run} was not simulated: resume it with `pushreduce train`")
    return dataclass_from_yaml(ClusterModel, json.dumps(simulated), source=str(path))  # JSON is valid YAML.
