"""Keeps a training job going: after a fault it is started again on the hosts that answer, from its newest checkpoint.

    scripts/supervise -- mpirun -np 4 python src/train.py --run-dir runs/long --epochs 90
    scripts/supervise --max-restarts 20 -- scripts/launch --hostfile FILE python src/train.py --run-dir runs/long

The command is one of horovodrun, mpirun or scripts/launch, and names --run-dir. Where hosts are lost and the others
have no slots to spare, the run goes on with fewer ranks, from the consensus model; hosts that are back by the next
restart are used again.

Not started again: a run that has ended, a mistake that its user can put right (exit code 2), and a run whose restart
has brought no new checkpoint. A signal to this program is one to all ranks: they save a checkpoint, and all ends.
"""

from __future__ import annotations

import argparse
import os
import secrets
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil

from pushreduce.cli.entry import BAD_INPUT
from pushreduce.cluster.job_command import JobCommand
from pushreduce.cluster.launch import fail, mpirun_is_open_mpi, unreachable
from pushreduce.cluster.launcher import Launcher
from pushreduce.training.checkpointing.names import complete_checkpoints

_MARK = "PUSHREDUCE_SUPERVISOR"
"""An environment variable by which this program knows the processes of its jobs, whoever their parent has become."""
_SECONDS_TO_END = 60.0
"""Of a process that was killed."""


def main() -> int:
    """Command line. Returns the last job's exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("--max-restarts", type=int, default=10, help="default: %(default)s")
    parser.add_argument("command", nargs="+", help="behind --: what starts the job")
    arguments = parser.parse_args()
    try:
        command = JobCommand(arguments.command)
        launcher = Launcher(is_open_mpi=mpirun_is_open_mpi())
    except ValueError as error:
        fail(str(error))
    os.environ[_MARK] = secrets.token_hex(8)
    with tempfile.TemporaryDirectory(prefix="supervise-") as folder:
        return supervise(command, launcher, arguments.max_restarts, Path(folder) / "hosts")


def supervise(command: JobCommand, launcher: Launcher, max_restarts: int, new_hostfile: Path) -> int:
    """Runs the job until it has ended, or another restart would be of no use. Returns its last exit code."""
    words, hosts, num_restarts = command.words, command.hosts, 0
    while True:
        before = checkpoints(command.run_dir)
        code = launcher.run(words)
        end_what_is_left()
        if code in (0, BAD_INPUT) or launcher.received:
            return code
        say(f"the job has ended with code {code}")
        if num_restarts >= max_restarts:
            say(f"no restart is left (--max-restarts {max_restarts})")
            return code
        problems = unreachable(command.hosts)
        for problem in problems.values():
            say(f"left out: {problem}")
        answering = [host for host in command.hosts if host not in problems]
        if command.hosts and not answering:
            say("no host answers")
            return code
        saved = checkpoints(command.run_dir)
        if num_restarts and saved[-1:] == before[-1:] and answering == hosts:
            say("the last restart has brought no new checkpoint: put right what ended it, then add --resume")
            return code
        num_restarts += 1
        say(f"restart {num_restarts} of {max_restarts}; newest checkpoint: {saved[-1] if saved else 'none'}")
        num_ranks, num_ranks_before = command.num_ranks_on(answering), command.num_ranks_on(hosts)
        if num_ranks != num_ranks_before:
            say(f"number of ranks: {num_ranks} instead of {num_ranks_before}, from the consensus model")
        hosts, words = answering, command.again(answering, new_hostfile)


def checkpoints(run_dir: Path) -> list[str]:
    """The names of the run's complete checkpoints, oldest first; none where it has not begun."""
    folder = run_dir / "checkpoints"
    return complete_checkpoints(folder) if folder.is_dir() else []


def end_what_is_left() -> None:
    """Kills the job's processes on this host that have outlived the launcher: they would hold the run's directory."""
    deadline = time.monotonic() + _SECONDS_TO_END
    while left := [process for process in psutil.process_iter() if _is_of_job(process)]:
        if time.monotonic() > deadline:  # nothing ends a process that waits for a disk
            pids = ", ".join(str(process.pid) for process in left)
            say(f"killed, but not gone: processes {pids}; see whether a file system does not answer")
            return
        for process in left:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        time.sleep(0.1)


def _is_of_job(process: psutil.Process) -> bool:
    try:
        return process.environ().get(_MARK) == os.environ[_MARK]
    except psutil.Error:  # another user's, or it has just ended
        return False


def say(message: str) -> None:
    """One line on standard error, in between those of the jobs."""
    print(f"supervise: {message}", file=sys.stderr, flush=True)
