"""Starts jobs with time limits, captures their output, and ends all their processes."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from experiments.harness import warm_start
from experiments.harness.checkout import TRAIN, activated_environment
from pushreduce.communication.mpi.startup.mpi_settings import launcher_is_open_mpi

RANK_VARIABLES = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "RANK")
TIMEOUT_SECONDS = 150.0

# horovodrun prefixes every line with the rank, and under Open MPI also with the stream.
_LABEL = re.compile(r"^\[\d+(?:,\d+)*\](?:<std(?:out|err)>:?)? ?")


@dataclass(frozen=True)
class Finished:
    """The result of a job that has ended."""

    exit_code: int
    output: str
    """The standard output and error of the launcher and all ranks, without the launcher's labels."""

    @property
    def error_lines(self) -> list[str]:
        return [line for line in self.output.splitlines() if line.startswith("error:")]


class Job:
    """A running command, whose output goes to the file `log`."""

    def __init__(self, command: Sequence[str], cwd: Path | None, env: Mapping[str, str], log: Path) -> None:
        self._log = log
        with log.open("wb") as stream:
            self._process = subprocess.Popen(
                command,
                cwd=cwd,
                env=environment(env),
                stdin=subprocess.DEVNULL,
                stdout=stream,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def finish(self, timeout_seconds: float = TIMEOUT_SECONDS) -> Finished:
        """Waits for the job to end. After the timeout, it kills the job and raises AssertionError."""
        try:
            exit_code = self._process.wait(timeout_seconds)
        except subprocess.TimeoutExpired:
            self.kill()
            raise AssertionError(f"the job did not end within {timeout_seconds} s:\n{self.output}") from None
        return Finished(exit_code, self.output)

    @property
    def pid(self) -> int:
        """The ID of the command's process and of its process group."""
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    @property
    def output(self) -> str:
        """The output so far."""
        lines = self._log.read_text(errors="replace").replace("\r", "\n").split("\n")
        return "\n".join(_LABEL.sub("", line) for line in lines)

    def wait_until(self, condition: Callable[[], bool], timeout_seconds: float = TIMEOUT_SECONDS) -> None:
        """Returns once `condition()` holds. Raises AssertionError if the job ends or the timeout passes first."""
        deadline = time.monotonic() + timeout_seconds
        while not condition():
            if not self.is_running or time.monotonic() > deadline:
                self.kill()
                raise AssertionError(f"the job ended or timed out before the condition held:\n{self.output}")
            time.sleep(0.05)

    def rank_processes(self) -> dict[int, psutil.Process]:
        """Returns the ranks' processes by rank, without the launcher and the data loaders."""
        found = {}
        for process in [psutil.Process(self._process.pid), *self._descendants()]:
            variables = process.environ()
            rank = next((variables[name] for name in RANK_VARIABLES if name in variables), "0")
            parent = process.parent()
            # Open MPI's mpirun also has the program in its command line, and is a child of another mpirun.
            if _is_python(process) and (parent is None or not _is_python(parent)):
                found.setdefault(int(rank), warm_start.fork_of(process))
        return found

    def terminate(self) -> None:
        self._process.terminate()

    def terminate_launcher(self) -> None:
        """Sends a signal that the launcher forwards. On SIGTERM, Open MPI would kill the ranks a moment later."""
        self._process.send_signal(signal.SIGUSR1 if is_open_mpi() else signal.SIGTERM)

    def kill(self) -> None:
        """Kills the launcher, its helpers and all ranks. MPICH's helpers leave the launcher's process group."""
        descendants = self._descendants()
        self._process.kill()
        for process in descendants:
            if process.is_running():
                process.kill()
        self._process.wait()

    def _descendants(self) -> list[psutil.Process]:
        try:
            return psutil.Process(self._process.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            return []


def is_open_mpi() -> bool:
    """Returns whether the environment's mpirun is Open MPI's."""
    version = subprocess.run(
        ["mpirun", "--version"], env=environment(), capture_output=True, text=True, check=True
    ).stdout
    return launcher_is_open_mpi(version)


def _is_python(process: psutil.Process) -> bool:
    return str(TRAIN) in process.cmdline() and "python" in process.name()


def environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns the activated environment plus `extra`, in which Open MPI accepts root and more ranks than cores."""
    variables = activated_environment()
    variables["OMPI_MCA_rmaps_base_oversubscribe"] = "1"
    variables["PRTE_MCA_rmaps_default_mapping_policy"] = ":oversubscribe"
    if os.getuid() == 0:
        for family in ("OMPI", "PRTE"):
            variables[f"{family}_ALLOW_RUN_AS_ROOT"] = variables[f"{family}_ALLOW_RUN_AS_ROOT_CONFIRM"] = "1"
    return variables | dict(extra or {})


def launched(num_ranks: int, program: Sequence[str], launcher: str = "mpirun") -> list[str]:
    """Returns the command that runs `program` on `num_ranks` ranks. With mpirun, a single rank runs directly."""
    if launcher == "mpirun" and num_ranks == 1:
        return list(program)
    if launcher == "torchrun":
        return [
            launcher,
            "--standalone",
            "--local-addr=127.0.0.1",
            f"--nproc-per-node={num_ranks}",
            "--no-python",
            *program,
        ]
    return [launcher, "-np", str(num_ranks), *program]


def python(*program: str, relays_signals: bool = False) -> list[str]:
    """Returns the command that runs a Python program, from a warm start if that is possible."""
    if not warm_start.are_possible():
        return ["python", *program]
    return warm_start.warm(program, relays_signals=relays_signals)
