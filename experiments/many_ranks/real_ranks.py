"""Runs the default job on up to 128 real ranks of this machine, and writes real_ranks.csv and its two tables.

    python -m experiments.many_ranks.real_ranks                 runs all jobs
    python -m experiments.many_ranks.real_ranks lasgd-128       runs one, and keeps the rows of the others

The ranks are forks of one process that has imported torch, so that they share its memory. The jobs on emulated hosts
need root. The runs stay in runs/many_ranks.
"""

from __future__ import annotations

import json
import os
import shlex
import shutil
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import psutil

from experiments.harness import emulated_cluster, own_results, warm_start
from experiments.harness.checkout import ROOT
from experiments.harness.jobs import Job
from experiments.harness.table_files import markdown_table, read_rows, replace_rows, write_table
from pushreduce.communication.runtime.environment import find_commit
from pushreduce.research.training.reporting.metrics import read_records

HERE = Path(__file__).parent
_CLUSTER, _RANKS_PER_HOST, _LINK_MBIT, _STRETCH = "many_ranks", 4, 10_000, 8
_TIMEOUT_SECONDS, _MIN_FREE_BYTES = 3600, 1e9
_COSTS = {
    "cpu_seconds": ("CPU seconds", 1, 2),
    "gathers": ("all-gathers", 1, 0),
    "gathered_bytes": ("kB gathered", 1e-3, 1),
    "files": ("files opened", 1, 0),
}
"""The title of each cost, and the factor and the decimals with which it is shown."""
_PHASES = {"start_up": "Start-up", "evaluation": "An evaluation", "checkpoints": "A checkpoint"}


class Layout(NamedTuple):
    title: str
    launcher: str
    num_ranks: int
    options: str = ""
    num_hosts: int = 1


JOBS = {
    **{f"lasgd-{each}": Layout("LASGD", "horovodrun", each) for each in (8, 32, 128)},
    "sgp-128": Layout("SGP", "mpirun", 128, "--algorithm sgp"),
    "lasgd-hosts": Layout("LASGD, hosts as workers", "horovodrun", 32, "--worker host", 8),
    "wlasgd-hosts": Layout("WLASGD", "horovodrun", 32, "", 8),
    "sgp-hosts": Layout("SGP, hosts as workers", "mpirun", 32, "--algorithm sgp --worker host", 8),
}


def measure(name: str) -> dict[str, Any]:
    """Runs a job to its end, and returns its row."""
    layout, work = JOBS[name], own_results.folder_of(HERE) / name
    commit = (find_commit() or "")[:8]
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir(parents=True)
    (work / "src").symlink_to(ROOT / "src")
    launch = [layout.launcher, "-np", str(layout.num_ranks)]
    program = ["python", "src/train.py", *layout.options.split()]
    with tempfile.TemporaryDirectory() as temporary:
        costs = Path(temporary)
        if layout.num_hosts == 1:
            row = _run([*launch, *program], work, costs) | {"host_megabytes": 0.0}
        else:
            row = _run_on_hosts(layout, launch, program, work, costs)
        of_ranks = [json.loads(each.read_text()) for each in costs.glob("*.json")]
    assert len(of_ranks) == layout.num_ranks
    (run,) = (work / "runs").iterdir()
    summary = json.loads((run / "summary.json").read_text())
    kinds = [record["kind"] for record in read_records(run / "metrics.rank0.jsonl")]
    times = {"start_up": 1, "evaluation": kinds.count("evaluation"), "checkpoints": kinds.count("checkpoint")}
    return {
        "job": name,
        "top1_percent": summary["top1_percent"],
        "steps": kinds.count("step"),
        **row,
        "private_megabytes": fmean(each["memory"]["private_bytes"] for each in of_ranks) / 1e6,
        **{
            f"{phase}_{cost}": fmean(each[phase].get(cost, 0) for each in of_ranks) / times[phase]
            for phase in _PHASES
            for cost in _COSTS
        },
        "commit": commit,
    }


def _run(command: Sequence[str], work: Path, costs: Path) -> dict[str, Any]:
    """Runs a command whose `python` starts `rank.py` warm. It is ended if the machine runs short of memory."""
    shim = costs / "python"
    shim.write_text(
        f'#!/bin/sh\nexec {shlex.join(warm_start.warm([str(HERE / "rank.py"), str(costs)]))} "$@"\n'
    )
    shim.chmod(0o755)
    variables = {"PATH": os.pathsep.join([str(costs), os.environ["PATH"]])}
    command = [str(shim) if each == "python" and command[0] != "horovodrun" else each for each in command]
    before = least = psutil.virtual_memory().available
    start, log = time.monotonic(), work / "output.txt"
    job = Job(command, work, variables, log)

    def has_ended() -> bool:
        nonlocal least
        least = min(least, psutil.virtual_memory().available)
        if least < _MIN_FREE_BYTES:
            raise MemoryError("less than 1 GB of memory is left: run a job with fewer ranks")
        return not job.is_running

    try:
        while not has_ended() and time.monotonic() < start + _TIMEOUT_SECONDS:
            time.sleep(0.5)
        finished = job.finish(0)
    finally:
        job.kill()
    if finished.exit_code:
        raise RuntimeError(f"the job ended with exit code {finished.exit_code}: see {log}")
    return {"seconds": time.monotonic() - start, "machine_gigabytes": (before - least) / 1e9}


def _run_on_hosts(
    layout: Layout, launch: list[str], program: list[str], work: Path, costs: Path
) -> dict[str, Any]:
    hosts = range(layout.num_hosts)
    slots = ",".join(f"node{each}:{_RANKS_PER_HOST}" for each in hosts)
    with emulated_cluster.hosts(_CLUSTER, layout.num_hosts, _LINK_MBIT, _STRETCH):
        enter = [*emulated_cluster.EMULATE, "run", "--name", _CLUSTER, "--"]
        places = ["-H" if layout.launcher == "horovodrun" else "-hosts", slots]
        row = _run([*enter, *launch, *places, *program], work, costs)
        sent = fmean(emulated_cluster.sent_by(_CLUSTER, each).num_bytes for each in hosts)
    return row | {"host_megabytes": sent / 1e6}


def report(folder: Path) -> None:
    rows = {row["job"]: row for row in read_rows(folder / "real_ranks.csv")}
    lines = [
        [
            layout.title,
            f"`{layout.launcher}`",
            layout.num_ranks,
            layout.num_hosts,
            f"{float(row['top1_percent']):.1f}",
            row["steps"],
            f"{float(row['host_megabytes']):.0f}" if layout.num_hosts > 1 else "",
            f"{float(row['private_megabytes']):.0f}",
        ]
        for name, layout in JOBS.items()
        if (row := rows.get(name))
    ]
    headings = [
        "Algorithm",
        "Launcher",
        "Ranks",
        "Hosts",
        "Top-1, %",
        "Steps",
        "MB sent per host",
        "MB of private memory per rank",
    ]
    write_table(folder / "real_ranks.md", markdown_table(headings, lines))
    sizes = [name for name in ("lasgd-8", "lasgd-32", "lasgd-128") if name in rows]
    lines = [
        [title, what, *(f"{factor * float(rows[name][f'{phase}_{cost}']):.{decimals}f}" for name in sizes)]
        for phase, title in _PHASES.items()
        for cost, (what, factor, decimals) in _COSTS.items()
    ]
    headings = ["Phase", "Mean per rank", *(f"{JOBS[name].num_ranks} ranks" for name in sizes)]
    write_table(folder / "growth.md", markdown_table(headings, lines))


def main() -> None:
    parser = own_results.argument_parser(__doc__)
    parser.add_argument("jobs", nargs="*", metavar="JOB", help=f"any of {', '.join(JOBS)}")
    arguments = parser.parse_args()
    names = arguments.jobs or list(JOBS)
    if unknown := set(names) - JOBS.keys():
        parser.error(f"there is no job {min(unknown)}: choose from {', '.join(JOBS)}")
    files = ["real_ranks.csv", "real_ranks.md", "growth.md"]
    with own_results.beside(HERE, files, publish=arguments.publish) as folder:
        for name in names:
            row = measure(name)
            print(row, flush=True)
            replace_rows(folder / "real_ranks.csv", [row], ["job"])
            report(folder)


if __name__ == "__main__":
    main()
