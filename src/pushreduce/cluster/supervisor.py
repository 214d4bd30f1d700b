"""Restarts a failed training job from its newest checkpoint, on the hosts that still answer."""

from __future__ import annotations

import os
import secrets
import shlex
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path

import psutil

from pushreduce.cluster.hostfile import Host
from pushreduce.cluster.job_command import JobCommand
from pushreduce.cluster.launch import reached_by_ssh, ssh_command, unreachable
from pushreduce.cluster.launcher import Launcher
from pushreduce.settings.section import BAD_INPUT
from pushreduce.training.checkpointing.names import complete_checkpoints, in_order

_MARK = "PUSHREDUCE_SUPERVISOR"
"""The environment variable by which the supervisor recognises the processes of its jobs, even orphaned ones."""
_SECONDS_TO_END = 60.0
"""The time that a killed process is given to exit."""
_SECONDS_TO_LIST = 60.0


def run_supervised(command: JobCommand, launcher: Launcher, max_restarts: int) -> int:
    """Calls `supervise` with a temporary hostfile, after marking the environment that the jobs inherit."""
    os.environ[_MARK] = secrets.token_hex(8)
    with tempfile.TemporaryDirectory(prefix="supervise-") as folder:
        return supervise(command, launcher, max_restarts, Path(folder) / "hosts")


def supervise(command: JobCommand, launcher: Launcher, max_restarts: int, new_hostfile: Path) -> int:
    """Runs the job until it finishes or another restart would be useless, and returns its last exit code."""
    words, hosts, num_restarts = command.words, command.hosts, 0
    saved = None
    while True:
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
        before, saved = saved, newest_checkpoint(command.run_dir, answering)
        if num_restarts and saved == before and answering == hosts:
            say(
                "the last restart produced no new checkpoint: fix the cause of the failure, then add --resume"
            )
            return code
        num_restarts += 1
        say(f"restart {num_restarts} of {max_restarts}; newest checkpoint: {saved or 'none'}")
        num_ranks, num_ranks_before = command.num_ranks_on(answering), command.num_ranks_on(hosts)
        if num_ranks != num_ranks_before:
            say(f"number of ranks: {num_ranks} instead of {num_ranks_before}, from the consensus model")
        hosts, words = answering, command.again(answering, new_hostfile)


def checkpoints(run_dir: Path) -> list[str]:
    """Returns the names of the run's complete checkpoints, oldest first. A run that has not started has none."""
    folder = run_dir / "checkpoints"
    return complete_checkpoints(folder) if folder.is_dir() else []


def newest_checkpoint(run_dir: Path, hosts: list[Host]) -> str | None:
    """Returns the name of the newest checkpoint on this machine and on `hosts`, which may have their own disks."""
    with ThreadPoolExecutor(32) as pool:
        listings = list(pool.map(partial(_list, run_dir.absolute() / "checkpoints"), reached_by_ssh(hosts)))
    names = in_order(chain(checkpoints(run_dir), *listings))
    return names[-1] if names else None


def _list(folder: Path, host: Host) -> list[str]:
    """Returns the names in a folder of a host. A host that lacks the folder or has stopped answering has none."""
    command = ssh_command(host, f"ls {shlex.quote(str(folder))}")
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, stdin=subprocess.DEVNULL, timeout=_SECONDS_TO_LIST
        )
    except subprocess.TimeoutExpired:
        say(f"{host.name} has not listed its checkpoints within {_SECONDS_TO_LIST:g} s")
        return []
    return done.stdout.splitlines()


def end_what_is_left() -> None:
    """Kills the job's processes on this host that have outlived the launcher, as they would hold the run directory."""
    deadline = time.monotonic() + _SECONDS_TO_END
    while left := [process for process in psutil.process_iter() if _is_of_job(process)]:
        if time.monotonic() > deadline:  # A process that waits for a disk cannot be killed.
            pids = ", ".join(str(process.pid) for process in left)
            say(f"processes {pids} were killed but have not exited: check whether a file system hangs")
            return
        for process in left:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        time.sleep(0.1)


def _is_of_job(process: psutil.Process) -> bool:
    try:
        return process.environ().get(_MARK) == os.environ[_MARK]
    except psutil.Error:  # It belongs to another user, or has just exited.
        return False


def say(message: str) -> None:
    """Prints a line to standard error, with a prefix that sets it apart from the job's output."""
    print(f"supervise: {message}", file=sys.stderr, flush=True)
