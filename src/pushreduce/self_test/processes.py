"""Runs the processes of one check on this machine, with a time limit, and leaves none of them behind."""

from __future__ import annotations

import os
import re
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from pushreduce.communication.encrypted.addresses import PORT_VARIABLE, SECRET_VARIABLE

NUM_RANKS = 2
_TIME_LIMIT_SECONDS = 600.0
_POLL_SECONDS = 0.1
_OF_OTHER_JOBS = (
    *"SLURM_ OMPI_ PMI MPI_LOCAL HOROVOD_ TORCHELASTIC_ LOCAL_ ROLE_ GROUP_ RANK WORLD_SIZE ACCELERATE_".split(),
    PORT_VARIABLE,
)
"""Variables that begin like this describe the user's jobs, or the job that the command itself runs in."""
_NUM_SHOWN_LINES = 30
_TERMINAL_CODE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")
_PROGRESS_BAR = re.compile(r"^.*?(\d+%\|.*?\| *\S+|\d+it) \[[^\]\n]*\]", re.MULTILINE)
"""Matches a bar of tqdm, after which another message may follow on the same line."""


class Program(NamedTuple):
    """A Python process to start."""

    name: str
    """What the report calls it, such as "rank 0"."""
    arguments: Sequence[str]
    """The words that follow `python`."""
    variables: Mapping[str, str]
    """The environment variables that it gets in addition."""


@contextmanager
def reserved_ports() -> Iterator[list[int]]:
    """Yields a loopback port for each rank, on which it can listen and which Linux assigns to no other program."""
    with ExitStack() as stack:
        holders = [stack.enter_context(socket.socket()) for _ in range(NUM_RANKS)]
        for holder in holders:
            # A socket that does not listen shares its port with a server that also sets this option.
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(("127.0.0.1", 0))
        yield [holder.getsockname()[1] for holder in holders]


def run_programs(programs: Sequence[Program], folder: Path) -> str:
    """Runs the programs at the same time in `folder`, with a new secret that they share.

    Returns:
        "" if all succeed. Otherwise, a line says what went wrong, and the end of the output follows.
    """
    secret = secrets.token_hex(16)
    variables = _common_variables() | {SECRET_VARIABLE: secret}
    logs = [folder / f"{program.name}.log" for program in programs]
    processes = []
    with ExitStack() as stack:
        for program, log in zip(programs, logs, strict=True):
            process = subprocess.Popen(
                [sys.executable, *program.arguments],
                cwd=folder,
                env={**variables, **program.variables},
                stdin=subprocess.DEVNULL,
                stdout=stack.enter_context(log.open("w")),
                stderr=subprocess.STDOUT,
            )
            stack.callback(_kill_with_descendants, process)
            processes.append(process)
        codes = _await_end(processes)
    if all(code == 0 for code in codes):
        return ""
    problem = f"it has not ended in {_TIME_LIMIT_SECONDS:g} s"
    outputs = []
    for program, log, code in zip(programs, logs, codes, strict=True):
        if code:
            problem = f"{program.name} has ended with exit code {code}"
        if code != 0:
            outputs += [f"    {program.name}: {line}" for line in _last_lines(log)]
    return "\n".join([problem, *outputs]).replace(secret, "<secret>")


def _common_variables() -> dict[str, str]:
    """Returns this process's environment without the settings of other jobs, and with this copy of pushreduce."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith(_OF_OTHER_JOBS)}
    # The programs have another working directory, in which a relative path would lead nowhere.
    given = [os.path.abspath(path) for path in variables.get("PYTHONPATH", "").split(os.pathsep) if path]
    variables["PYTHONPATH"] = os.pathsep.join([str(Path(__file__).parents[2]), *given])
    variables["PYTHONUNBUFFERED"] = "1"  # A process that is killed would lose its last lines.
    return variables


def _await_end(processes: Sequence[subprocess.Popen[bytes]]) -> list[int | None]:
    """Returns the exit codes once all processes have ended, one has failed, or the time is up."""
    deadline = time.monotonic() + _TIME_LIMIT_SECONDS
    while True:
        codes = [process.poll() for process in processes]
        if None not in codes or any(codes) or time.monotonic() > deadline:
            return codes
        time.sleep(_POLL_SECONDS)


def _kill_with_descendants(process: subprocess.Popen[bytes]) -> None:
    """Kills a process that still runs. An agent's script has its own session, so a process group would miss it."""
    if process.poll() is not None:
        return
    remaining = [psutil.Process(process.pid)]
    while remaining:
        member = remaining.pop()
        with suppress(psutil.NoSuchProcess):
            member.suspend()  # It must not start another child after its children have been listed.
            remaining += member.children()
            member.kill()
    process.wait()


def _last_lines(log: Path) -> list[str]:
    """Returns the end of a process's output, without colours, progress bars and empty lines."""
    text = _TERMINAL_CODE.sub("", log.read_text(errors="replace"))
    lines = _PROGRESS_BAR.sub("", text).splitlines()
    return [line.rstrip() for line in lines if line.strip()][-_NUM_SHOWN_LINES:]
