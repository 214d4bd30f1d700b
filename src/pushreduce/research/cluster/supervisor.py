"""Restarts a failed training job from its newest checkpoint, on the hosts that still answer.

`JobCommand` parses a command for horovodrun, mpirun or `pushreduce launch`, and rewrites it for a restart.
"""

from __future__ import annotations

import os
import re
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

from pushreduce.research.cluster import hostfile
from pushreduce.research.cluster.hostfile import Host
from pushreduce.research.cluster.launch import Launcher, reached_by_ssh, ssh_command, unreachable
from pushreduce.research.training.checkpointing.names import complete_checkpoints, in_order
from pushreduce.settings.command_line import HOST_LIST_OPTIONS, HOSTFILE_VARIABLE, Parser
from pushreduce.settings.section import BAD_INPUT
from pushreduce.settings.spelling import is_python_file

_MARK = "PUSHREDUCE_SUPERVISOR"
"""The environment variable by which the supervisor recognises the processes of its jobs, even orphaned ones."""
_SECONDS_TO_END = 60.0
"""The time that a killed process is given to exit."""
_SECONDS_TO_LIST = 60.0

_NUM_RANKS = ("-np", "--np", "-n", "--n", "--num-proc")
_HOSTFILE = ("-hostfile", "--hostfile", "-machinefile", "--machinefile", "-f")
_FILE_OPTIONS = ("--algorithm", "--model", "--dataset")
"""The options of `train` that may name a Python file, which stored settings cannot execute."""
_CHOSEN_BACKEND = re.compile(rb"^ +backend: (?!auto)(\w+)", re.MULTILINE)
"""Finds the backend in a run's saved settings. Loading them would need the workloads that the job's program adds."""


def run_supervised(command: JobCommand, launcher: Launcher, max_restarts: int) -> int:
    """Calls `supervise` with a temporary hostfile, after marking the environment that the jobs inherit."""
    os.environ[_MARK] = secrets.token_hex(8)
    if command.hostfile is not None:  # The temporary one is gone when the user resumes the run.
        os.environ[HOSTFILE_VARIABLE] = command.hostfile
    with tempfile.TemporaryDirectory(prefix="supervise-") as folder:
        return supervise(command, launcher, max_restarts, Path(folder) / "hosts")


def supervise(command: JobCommand, launcher: Launcher, max_restarts: int, new_hostfile: Path) -> int:
    """Runs the job until it finishes or another restart would be useless, and returns its last exit code."""
    words = command.words
    hosts = command.hosts
    num_restarts = 0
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
        before = saved
        saved = newest_checkpoint(command.run_dir, answering)
        if num_restarts and saved == before and answering == hosts:
            say(
                "the last restart produced no new checkpoint: fix the cause of the failure, then add --resume"
            )
            return code
        num_restarts += 1
        say(f"restart {num_restarts} of {max_restarts}; newest checkpoint: {saved or 'none'}")
        num_ranks = command.num_ranks_on(answering)
        num_ranks_before = command.num_ranks_on(hosts)
        if num_ranks != num_ranks_before:
            say(f"number of ranks: {num_ranks} instead of {num_ranks_before}, from the consensus model")
        hosts = answering
        words = command.again(answering, new_hostfile)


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


class JobCommand:
    """A launcher with its options, followed by `pushreduce train` or a Python file with its options.

    Args:
        words: the words of the command line.

    Raises:
        ValueError: if the words are not such a command, or its hosts cannot be read.
    """

    def __init__(self, words: list[str]) -> None:
        program = _index_of_program(words)
        if program is None:
            raise ValueError(
                "no program to start: give a command such as mpirun -np 4 pushreduce train --run-dir runs/a"
            )
        self.words = words
        self._launcher = [part for word in words[:program] for part in _split_option(word)]
        self._program = words[program:]
        options = Parser("pushreduce train", add_help=False)
        options.add_argument("--run-dir", "--run_dir", type=Path)
        options.add_argument("--resume", action="store_true")
        options.add_argument("--auto-resume", "--auto_resume", action="store_true")
        for flag in _FILE_OPTIONS:
            options.add_argument(flag, dest=flag, default="")
        known, _ = options.parse_known_args(self._program[1:])
        if known.run_dir is None:
            raise ValueError(
                f"{self._program[0]} needs --run-dir, so that a restart can find the run: add it"
            )
        self.run_dir: Path = known.run_dir
        self._files = {flag: word for flag in _FILE_OPTIONS if is_python_file(word := getattr(known, flag))}
        self._is_resumed: bool = known.resume or known.auto_resume
        num_ranks = self._value_of(_NUM_RANKS)
        if num_ranks is not None and not num_ranks.isdigit():
            raise ValueError(f"{num_ranks!r} is not a number of ranks: correct it")
        self.num_ranks = None if num_ranks is None else int(num_ranks)
        """The number of ranks, or None if the command does not give it."""
        self._host_lines = self._read_host_lines()
        self.hostfile = self._value_of(_HOSTFILE)
        where = self.hostfile or "hosts"
        self.hosts = hostfile.parse("\n".join(self._host_lines), where) if self._host_lines else []
        """The hosts that the command names. If there are none, the job runs here or under a batch system."""

    def num_ranks_on(self, hosts: list[Host]) -> int | None:
        """Returns the number of ranks to start on a subset of `self.hosts`, or None if the launcher decides.

        It is the requested number, reduced if these hosts do not have enough slots.
        """
        slots = sum(host.slots for host in hosts)
        if self.num_ranks is None:
            return slots or None
        if hosts == self.hosts:
            return self.num_ranks
        # When all slots are taken, MPICH wraps around to the first host.
        ranks_per_slot = -(-self.num_ranks // sum(host.slots for host in self.hosts))
        return min(self.num_ranks, ranks_per_slot * slots)

    def again(self, hosts: list[Host], new_hostfile: Path) -> list[str]:
        """Returns the command that resumes the run on a subset of `self.hosts`.

        Args:
            new_hostfile: the file to write if some hosts are left out. It replaces the command's hostfile, if any.
        """
        launcher = list(self._launcher)
        if hosts != self.hosts:
            lines = hostfile.lines_of(hosts, self._host_lines)
            new_hostfile.write_text("".join(line + "\n" for line in lines))
            _replace(launcher, HOST_LIST_OPTIONS, ",".join(lines))
            _replace(launcher, _HOSTFILE, str(new_hostfile))
            _replace(launcher, _NUM_RANKS, str(self.num_ranks_on(hosts)))
        if self._is_resumed:
            return launcher + self._program
        settings = self.run_dir / "settings.yaml"
        if not settings.exists():  # The run may have begun on other hosts' disks.
            return [*launcher, *self._program, "--auto-resume"]
        # --resume restores all settings except the backend and the Python files. A trace cannot be resumed.
        options = ["--run-dir", str(self.run_dir), "--resume", "--no-trace", *chain(*self._files.items())]
        if chosen := _CHOSEN_BACKEND.search(settings.read_bytes()):
            options += ["--backend", chosen[1].decode()]
        return [*launcher, self._program[0], *options]

    def _read_host_lines(self) -> list[str]:
        if (hosts := self._value_of(HOST_LIST_OPTIONS)) is not None:
            return hosts.split(",")
        if (path := self._value_of(_HOSTFILE)) is None:
            return []
        return hostfile.read_text(path).splitlines()

    def _value_of(self, names: tuple[str, ...]) -> str | None:
        place = _place(self._launcher, names)
        return None if place is None else self._launcher[place]


def _index_of_program(words: list[str]) -> int | None:
    """Returns the index of the word that the training options follow: a Python file, or `train` after `pushreduce`."""
    for index, word in enumerate(words):
        if word.endswith(".py") or (
            word == "train" and index > 0 and Path(words[index - 1]).name == "pushreduce"
        ):
            return index
    return None


def _split_option(word: str) -> list[str]:
    """Splits a launcher option such as `--hostfile=FILE` into two words."""
    name, equals, value = word.partition("=")
    return [name, value] if equals and name in _NUM_RANKS + HOST_LIST_OPTIONS + _HOSTFILE else [word]


def _place(words: list[str], names: tuple[str, ...]) -> int | None:
    """Returns the index of the value of the option that has one of these names."""
    return next((index + 1 for index, word in enumerate(words[:-1]) if word in names), None)


def _replace(words: list[str], names: tuple[str, ...], value: str) -> None:
    if (place := _place(words, names)) is not None:
        words[place] = value
