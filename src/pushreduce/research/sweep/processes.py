"""Trains the runs of a sweep, each in a process of its own, and stops them.

A run on real ranks resumes after a stop. A simulated one starts again, because stopping completes the messages in
flight, which changes the later steps. Its row is thus always that of an uninterrupted run.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from pushreduce.research.sweep.definitions import Definition
from pushreduce.research.sweep.plan import Run
from pushreduce.research.sweep.results import UNFINISHED, status_of
from pushreduce.research.training import divergence, run_lock

_POLL_SECONDS = 0.1
_PROGRESS_SECONDS = 30.0
# Without -P, a file of the user's such as random.py would hide a module of that name.
_PROGRAM = [sys.executable, "-P", "-m", "pushreduce"]


def train(runs: Mapping[Run, Definition], working_directory: Path, num_jobs: int) -> list[str]:
    """Starts or resumes the runs, `num_jobs` at a time, and returns a line for each one that has failed.

    A run that diverges has not failed. After an exception, such as KeyboardInterrupt, the runs save and end first.
    """
    waiting = deque(runs)
    running: list[_Job] = []
    failures = []
    next_progress = time.monotonic() + _PROGRESS_SECONDS
    try:
        while waiting or running:
            if waiting and len(running) < num_jobs:
                run = waiting.popleft()
                # Another sweep in the same folder may have finished the run meanwhile.
                if run.cluster is not None and run.path.exists() and status_of(run) == UNFINISHED:
                    discard(run)
                    print(f"{run.path.name} starts again, because a stop changes a simulated run", flush=True)
                runs[run].store(run)
                running.append(_Job(run, working_directory))
                print(f"run {len(runs) - len(waiting)} of {len(runs)}: {run.path.name}", flush=True)
                continue
            time.sleep(_POLL_SECONDS)
            for job in [job for job in running if job.process.poll() is not None]:
                running.remove(job)
                runs[job.run].seal(job.run)
                if failure := job.conclude():
                    failures.append(failure)
                print(f"  {failure or f'{job.run.path.name} has {status_of(job.run)}'}", flush=True)
            if running and time.monotonic() > next_progress:
                next_progress = time.monotonic() + _PROGRESS_SECONDS
                print("  " + ", ".join(job.progress() for job in running), flush=True)
    finally:
        _stop(running)
        for job in running:
            runs[job.run].seal(job.run)
    return failures


def discard(run: Run) -> None:
    """Deletes the run's directory, if it has one. Raises ValueError if another job is training in it."""
    if not run.path.exists():
        return
    lock = run_lock.acquire(run.path, 0.0)
    if lock is None:
        raise ValueError(f"{run.path} is in use by another job: wait for that job, or stop it")
    # NFS cannot delete a folder with an open file. So the run is moved while it is locked, and deleted afterwards.
    with TemporaryDirectory(prefix=".discarded-", dir=run.path.parent) as discarded, lock:
        run.path.rename(Path(discarded, run.path.name))


def _stop(jobs: list[_Job]) -> None:
    if not jobs:
        return
    for job in jobs:
        job.ask_to_stop()
    try:
        # The terminal may be gone, so the runs are asked first.
        if jobs[0].run.cluster is None:
            print("stopping: the runs save a checkpoint, and the same command resumes them", file=sys.stderr)
        else:
            print("stopping: the same command trains the unfinished runs from their start", file=sys.stderr)
        for job in jobs:
            job.process.wait()
    except KeyboardInterrupt:  # A second signal means that the user will not wait.
        for process in [process for job in jobs for process in job.processes()]:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        raise


class _Job:
    """The processes of one run. Their output is added to a log beside the run's directory."""

    def __init__(self, run: Run, working_directory: Path) -> None:
        self.run = run
        self._log = Path(f"{run.path}.log")
        # The environment's own launchers come first, also if it is not activated.
        path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
        if run.launcher and not shutil.which(run.launcher[0], path=path):
            raise ValueError(
                f"{run.launcher[0]} is not installed: choose another `launcher`, or give `cluster`"
            )
        command = [*run.launcher, *_PROGRAM, *run.arguments, "--auto-resume", "--run-dir", str(run.path)]
        with self._log.open("a") as log:
            print("$", shlex.join(command), file=log, flush=True)
            self._start_of_output = log.tell()
            # In its own session, a launcher does not get Ctrl-C, on which some would kill their ranks at once.
            self.process = subprocess.Popen(
                command,
                cwd=working_directory,
                env={**os.environ, "PATH": path},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def progress(self) -> str:
        percentages = re.findall(r"^\S* *\b(\d+)%", self._output(), flags=re.MULTILINE)
        return f"{self.run.path.name} {percentages[-1] if percentages else 0} %"

    def conclude(self) -> str | None:
        """Marks the run if it has diverged, and returns a line if it has failed. Call it once the process has ended."""
        errors = re.findall(r"\berror: (.*)", self._output())
        if message := next((error for error in errors if divergence.REMEDY in error), None):
            divergence.marker_of(self.run.path).write_text(f"{message}\n")
        if status_of(self.run) != UNFINISHED:
            return None
        cause = (
            errors[0]
            if errors
            else f"it ended with exit code {self.process.returncode} and left no results here"
        )
        return f"{self.run.path.name} has failed: {cause} (see {self._log})"

    def ask_to_stop(self) -> None:
        """Signals this host's ranks themselves, because the launchers differ in which signals they pass on."""
        ranks: list[psutil.Process] = []
        for process in self.processes():
            with suppress(psutil.NoSuchProcess):
                # The processes that load a rank's data may have the rank's command line.
                if process.cmdline()[: len(_PROGRAM)] == _PROGRAM and process.parent() not in ranks:
                    ranks.append(process)
                    process.terminate()
        if not ranks:
            self.process.terminate()

    def processes(self) -> list[psutil.Process]:
        """Returns the processes on this host, with each parent before its children."""
        if self.process.poll() is not None:
            return []
        first = psutil.Process(self.process.pid)
        return [first, *first.children(recursive=True)]

    def _output(self) -> str:
        return self._log.read_bytes()[self._start_of_output :].decode(errors="replace")
