"""Asks every host of a hostfile, by ssh, what it has (`communication/mpi/startup/host_facts.py`) and what time it is."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from pushreduce.cluster import launch
from pushreduce.communication.mpi.startup import host_facts
from pushreduce.communication.mpi.startup.hostfile import Host

_SECONDS = 25.0
"""For all answers of a host."""
_NUM_LOOKS_AT_THE_CLOCK = 5
_VARIABLES = ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH")
"""What MPI's launchers hand on, and what decides which Python, which packages and which MPI are found."""


@dataclass(frozen=True)
class Answer:
    """Of one host."""

    host: Host
    problem: str = ""
    """Why there is none, and what to do."""
    facts: dict[str, Any] = field(default_factory=dict)
    """What `host_facts.py` says."""
    seconds_ahead: float = 0.0
    """Its clock, of this machine's."""


def ask(hosts: Sequence[Host]) -> list[Answer]:
    """Of all hosts, in their order."""
    with ThreadPoolExecutor(32) as pool:
        return list(pool.map(_ask, hosts))


def _ask(host: Host) -> Answer:
    program = Path(host_facts.__file__).read_text()
    command = [sys.executable, "-c", f"exec({program!r})"]  # one line: csh takes no more between quotes
    if host.name not in launch.own_names():
        if problem := launch.why_unreachable(host):
            return Answer(host, problem)
        variables = [f"{name}={os.environ[name]}" for name in _VARIABLES if name in os.environ]
        there = f"cd {shlex.quote(os.getcwd())} && exec {shlex.join(['env', *variables, *command])}"
        command = launch.ssh_command(host, there)
    with (
        tempfile.TemporaryFile("w+") as errors,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
        ) as process,
    ):
        assert process.stdin is not None
        assert process.stdout is not None
        limit = threading.Timer(_SECONDS, process.kill)
        limit.start()
        try:
            # A shell's start-up files may say something first.
            line = next((line for line in process.stdout if line.startswith('{"machine"')), "")
            return Answer(host, "", json.loads(line), _seconds_ahead(process.stdin, process.stdout))
        except (OSError, ValueError):  # it has ended, or was ended
            process.kill()
            errors.seek(0)
            said = (errors.read().strip().splitlines() or [f"nothing for {_SECONDS:g} s"])[-1]
            return Answer(
                host,
                f"host {host.name} (line {host.line}): its Python does not answer ({said}); run scripts/setup.sh there",
            )
        finally:
            limit.cancel()


def _seconds_ahead(questions: IO[str], times: IO[str]) -> float:
    """By the quickest answer, in whose middle it was given."""
    looks = []
    for _ in range(_NUM_LOOKS_AT_THE_CLOCK):
        asked = time.time()
        questions.write("\n")
        questions.flush()
        there = float(times.readline())
        answered = time.time()
        looks.append((answered - asked, there - (asked + answered) / 2))
    return min(looks)[1]
