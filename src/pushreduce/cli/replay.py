"""Replays a run made with --trace through the float64 oracle of its algorithm, and compares the final parameters.

    pushreduce replay runs/digits-lasgd

The exit code is 0 if they are equal, 1 if they differ, and 2 if the run is missing or cannot be replayed.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from pushreduce import algorithms
from pushreduce.research.training.settings.run import load
from pushreduce.settings.command_line import Parser, with_values
from pushreduce.settings.section import BAD_INPUT
from pushreduce.settings.spelling import is_python_file
from pushreduce.workloads import workload_of_rank
from pushreduce.workloads.own import files

TOLERANCES = {"float64": 1e-9, "float32": 1e-4}
"""The largest relative difference that counts as equal, by the run's dtype.

In float64, the run and the oracle differ only by rounding. The difference was 8e-16 after 250 steps of the small CNN on
digits, while a wrong alpha (0.999 instead of 1) gave 1e-2 after 70 steps.

In float32, it was 4e-6 after 70 steps, but 1e-2 to 5e-2 after 220 to 250 steps. Rounding noise can explain that. On the
same traces, perturbing the oracle's start by 1e-7 moved its end by 3e-6 or 3e-3, and perturbing it by 1e-6 moved the
end by up to 5e-2, presumably by crossing kinks of ReLU and max-pooling. So in float32 "equal" is evidence and
"different" is not. Only float64 tells a bug from rounding.
"""


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce replay", description=__doc__)
    parser.add_argument("run", type=Path, metavar="RUN", help="The directory of a run made with --trace.")
    for name in ("algorithm", "model", "dataset"):
        parser.add_argument(
            f"--{name}", metavar="FILE.py", help=f"The file of the run's {name}, if it came from one."
        )
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs the command with `arguments`, which default to those of the process, and returns the exit code."""
    given = build_parser().parse_args(arguments)
    try:
        return _judge(given.run, given.algorithm, {"model": given.model, "dataset": given.dataset})
    except OSError as error:
        print(f"error: {error.filename}: {error.strerror}; was the run made with --trace?", file=sys.stderr)
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
    return BAD_INPUT


def _judge(run_dir: Path, algorithm: str | None, data_files: Mapping[str, str | None]) -> int:
    if not run_dir.is_dir():
        raise ValueError(f"{run_dir} is not a directory: give the directory of a run made with --trace")
    # These import torch, which takes seconds that --help should not wait for.
    from pushreduce.research.simulation.replay import read_traces, replay_run, workers_in

    name = None if algorithm is None else algorithms.register_named_by_user(algorithm)
    settings = load(run_dir / "settings.yaml")
    if name not in (None, settings.algorithm):
        raise ValueError(
            f"{run_dir} was trained with {settings.algorithm}, not with {name}: remove --algorithm"
        )
    for setting, file in data_files.items():
        if file is None:
            continue
        if not (is_python_file(file) and is_python_file(getattr(settings.data, setting))):
            raise ValueError(
                f"--{setting} is only for the FILE.py that a run was trained with: remove or correct it"
            )
        settings = with_values(settings, {setting: files.register_named_by_user(file, f"--{setting}")})
    dtype = settings.training.dtype
    if dtype not in TOLERANCES:
        raise ValueError(f"{dtype} is too coarse to tell a bug from rounding: trace with --dtype float64")
    traces = read_traces(run_dir)
    size = len(traces)
    tolerance = TOLERANCES[dtype]
    workers = workers_in(traces) if settings.has_host_workers else None
    build = workload_of_rank(
        settings.data, settings.of_workload, seed=settings.seed, size=size, worker_of_rank=workers
    )
    workloads = [build(rank) for rank in range(size)]
    differences = replay_run(run_dir, traces, settings, workloads)
    print("rank   steps   largest difference   relative")
    for difference in differences:
        print(
            f"{difference.rank:4}  {difference.num_steps:6}   {difference.absolute:18.3e}   {difference.relative:8.1e}"
        )
    equal = all(difference.relative <= tolerance for difference in differences)  # NaN counts as different.
    print(f"{'equal' if equal else 'DIFFERENT'} to a relative {tolerance:.0e}, the tolerance for {dtype}")
    if not equal and dtype == "float32":
        print(
            "in float32, the cause may be a bug or rounding: trace the run with --dtype float64 to tell which"
        )
    return 0 if equal else 1
