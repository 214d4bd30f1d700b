"""Starts and resumes the training runs of an experiment that has a runs.yaml, and shows their progress."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import subprocess
import sys
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import yaml

from experiments.harness.checkout import PUSHREDUCE, TRAIN
from pushreduce.cli.entry import fail
from pushreduce.settings import yaml_text
from pushreduce.settings.file import read_text
from pushreduce.settings.section import BAD_INPUT
from pushreduce.training.reporting.migrations import migrate_summary

_PROGRESS_SECONDS = 30.0


@dataclass(frozen=True)
class Run:
    """One training run of the experiment."""

    folder: Path
    group: str
    variant: str
    seed: int

    @property
    def key(self) -> tuple[str, str, int]:
        return self.group, self.variant, self.seed

    @property
    def path(self) -> Path:
        name = f"{self.group}-{self.variant}-seed{self.seed}".lstrip("-")
        return self.folder / re.sub(r"[^\w.-]+", "-", name)

    @property
    def log(self) -> Path:
        """The file that takes the run's output if several runs train at once."""
        return Path(f"{self.path}.log")

    @property
    def definition_file(self) -> Path:
        """The file that records how the experiment defined this run when it started."""
        return Path(f"{self.path}.yaml")

    @property
    def summary(self) -> dict[str, Any] | None:
        path = self.path / "summary.json"
        return migrate_summary(json.loads(path.read_text()), path) if path.exists() else None


def train_missing(experiment: Path, runs: list[Run], plan: dict[str, Any], num_jobs: int) -> None:
    """Trains the runs that have not finished, `num_jobs` at a time. After a failure, it starts no further one."""
    missing = [run for run in runs if run.summary is None]
    print(f"{len(missing)} of {len(runs)} runs are left to train in {runs[0].folder}", flush=True)
    is_stopping = threading.Event()

    def train_unless_stopping(run: Run) -> None:
        if is_stopping.is_set():
            return
        print(f"run {missing.index(run) + 1} of {len(missing)}: {run.path.name}", flush=True)
        try:
            train(experiment, run, plan, plan["groups"][run.group], is_alone=num_jobs == 1)
        except BaseException:
            is_stopping.set()
            raise

    start = time.monotonic()
    with ThreadPoolExecutor(num_jobs) as pool:
        try:
            jobs = {pool.submit(train_unless_stopping, run): run for run in missing}
            while wait(jobs, _PROGRESS_SECONDS, FIRST_EXCEPTION).not_done and not is_stopping.is_set():
                if num_jobs > 1:  # A single run shows its own progress bar.
                    running = ", ".join(_progress_of(run) for job, run in jobs.items() if job.running())
                    print(f"  after {(time.monotonic() - start) / 60:.1f} min: {running}", flush=True)
        except BaseException:
            is_stopping.set()
            _stop_runs()
            print("stopping: the same command resumes the runs", file=sys.stderr)
            raise
    for job in jobs:
        job.result()


def _stop_runs() -> None:
    """Lets the running runs save a checkpoint and end, because a signal may have reached only this process."""
    for child in psutil.Process().children():
        with suppress(psutil.NoSuchProcess):  # It has ended meanwhile.
            if "--run-dir" in child.cmdline():
                child.terminate()


def _progress_of(run: Run) -> str:
    output = run.log.read_text(errors="replace") if run.log.exists() else ""
    percentages = re.findall(r"^ *(\d+)%", output, flags=re.MULTILINE)
    return f"{run.path.name} {percentages[-1] if percentages else 0} %"


def train(
    experiment: Path, run: Run, plan: dict[str, Any], group: dict[str, Any], *, is_alone: bool = True
) -> None:
    """Starts or resumes one run, and exits if it fails. Unless it `is_alone`, it gets one thread and a log file."""
    definition = _definition(experiment, run, plan, group)
    if (run.path / "settings.yaml").exists():
        # A stored run does not load its plug-in's file by itself.
        options = ["--resume", *(f"--algorithm={file}" for file in definition.get("plug-in", ()))]
    else:
        options = ["--settings", str(experiment / "settings.yaml"), "--seed", str(run.seed)]
        options += definition["options"]
        run.folder.mkdir(parents=True, exist_ok=True)
        run.definition_file.write_text(yaml.safe_dump(definition))
    if "cluster" not in plan:
        command = ["mpirun", "-np", str(definition["num_ranks"]), sys.executable, str(TRAIN)]
    else:
        command = [sys.executable, str(PUSHREDUCE), "simulate"]
        command += ["--cluster", str(experiment / plan["cluster"])]
        command += ["--num-workers", str(definition["num_ranks"])]
        command += ["--ranks-per-host", str(definition["ranks_per_host"]), "--"]
    command += [*options, "--run-dir", str(run.path)]
    if is_alone:
        print("$", shlex.join(command), flush=True)
        code = subprocess.run(command).returncode
    else:
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        with run.log.open("a") as log:
            print("$", shlex.join(command), file=log, flush=True)
            code = subprocess.run(command, stdout=log, stderr=log, env=environment).returncode
    if code == BAD_INPUT:
        errors = (
            [] if is_alone else re.findall(r"^error: (.*)", run.log.read_text(errors="replace"), re.MULTILINE)
        )
        fail(f"{run.path.name} cannot train: {errors[-1] if errors else 'see its output'}")
    if code or run.summary is None:
        output = "above" if is_alone else run.log
        sys.exit(
            f"error: {run.path} ended early with exit code {code} (see {output}): rerun this command to resume"
        )


def refuse_outdated(experiment: Path, run: Run, plan: dict[str, Any]) -> None:
    """Raises ValueError if the experiment has changed since the run started, which would mislabel its result."""
    if not (run.path / "settings.yaml").exists() or not run.definition_file.exists():
        return
    stored = yaml.safe_load(run.definition_file.read_text())
    for key, value in _definition(experiment, run, plan, plan["groups"][run.group]).items():
        if stored.get(key) != value:
            raise ValueError(
                f"the {key} of {run.path} changed after it started: undo that, or delete the affected runs"
            )


def _definition(experiment: Path, run: Run, plan: dict[str, Any], group: dict[str, Any]) -> dict[str, Any]:
    """Returns everything that the experiment's files say about a run."""
    variant = plan["variants"][run.variant]
    variant = variant if isinstance(variant, dict) else {"options": variant}
    definition = {
        "settings": yaml_text.parse(read_text(experiment / "settings.yaml", "settings file")),
        "options": shlex.split(f"{group.get('options', '')} {variant['options']}"),
    }
    for flag, value in pairwise(part for word in definition["options"] for part in word.split("=", 1)):
        if flag == "--algorithm" and value.endswith(".py"):
            definition["plug-in"] = {value: hashlib.sha256(Path(value).read_bytes()).hexdigest()}
    if "cluster" not in plan:
        return {**definition, "num_ranks": group["num_ranks"]}
    ranks_per_host = variant.get("ranks_per_host", 1)
    return {
        **definition,
        "cluster": yaml_text.parse(read_text(experiment / plan["cluster"], "cluster file")),
        "num_ranks": group["num_hosts"] * ranks_per_host,
        "ranks_per_host": ranks_per_host,
    }
