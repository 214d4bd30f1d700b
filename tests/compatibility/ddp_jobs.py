"""Jobs of a program for torchrun under `pushreduce run --ddp`, on two real ranks.

`record_release.py` runs them with a release, and the tests run them with this tree. Such a job stores nothing of
pushreduce, so a stored folder has only the program and its results.
"""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import torch
from stopped_jobs import run_under_launcher
from unchanged_jobs import HERE, HOSTS, SECONDS, VARIABLES, on_both_hosts, outputs_of

PROGRAM = "ddp_program.py"


class Case(NamedTuple):
    options: str
    launcher: str | None = None
    """The program that starts the ranks. Without one, each host gets the command with `--hosts`."""


LOCAL_STEPS = "--algorithm localsgd --setting local_steps=4"
CASES = {
    "allreduce": Case("--algorithm allreduce"),
    "forecast": Case("--algorithm pipesgd --setting forecast=true"),
    "local-steps": Case(LOCAL_STEPS),
    "mpirun": Case(LOCAL_STEPS, "mpirun"),
    "torchrun": Case("--algorithm allreduce", "torchrun"),
}


def run(stored: Path, case: str, work: Path) -> list[dict[str, Any]]:
    """Runs the stored program in `work`, and returns what each rank has seen."""
    words = ["--ddp", *CASES[case].options.split(), PROGRAM]
    if launcher := CASES[case].launcher:
        shutil.copy(stored / PROGRAM, work)
        finished = run_under_launcher(2, words, launcher, cwd=work, env=VARIABLES, timeout_seconds=SECONDS)
        assert finished.exit_code == 0, finished.output
        return [torch.load(work / f"rank{rank}.pt") for rank in range(2)]
    for host in HOSTS:
        (work / host).mkdir()
        shutil.copy(stored / PROGRAM, work / host)
    with on_both_hosts(words, work) as jobs:
        outputs_of(jobs, 0)
    return [torch.load(work / host / f"rank{rank}.pt") for rank, host in enumerate(HOSTS)]


def run_all(stored: Path) -> dict[str, Any]:
    """Keeps the program in the new folder `stored`, and returns the results of all cases."""
    stored.mkdir()
    shutil.copy(HERE / PROGRAM, stored)
    results = {}
    for case in CASES:
        with tempfile.TemporaryDirectory() as work:
            results[case] = run(stored, case, Path(work))
    return results
