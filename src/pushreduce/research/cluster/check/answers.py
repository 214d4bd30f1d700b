"""Queries every host over ssh for its facts (`communication/runtime/host_facts.py`) and its time."""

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

from pushreduce.communication.runtime import host_facts
from pushreduce.research.cluster import launch
from pushreduce.research.cluster.hostfile import Host

_SECONDS = 25.0
"""The time limit for all answers of one host."""
_NUM_CLOCK_SAMPLES = 5
_VARIABLES = ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH")
"""The variables that decide which Python, packages and MPI are found. MPI launchers forward them too."""


@dataclass(frozen=True)
class Answer:
    """The answer of one host."""

    host: Host
    problem: str = ""
    """The reason why the host gave no answer, with a remedy. It is empty if the host answered."""
    facts: dict[str, Any] = field(default_factory=dict)
    """The output of `host_facts.py`."""
    seconds_ahead: float = 0.0
    """The offset of the host's clock from this machine's clock."""


def ask(hosts: Sequence[Host]) -> list[Answer]:
    """Returns the answers of all hosts, in order."""
    with ThreadPoolExecutor(32) as pool:
        return list(pool.map(_ask, hosts))


def _ask(host: Host) -> Answer:
    program = Path(host_facts.__file__).read_text()
    # The program is passed as one line, because csh accepts no line breaks between quotes.
    command = [sys.executable, "-c", f"exec({program!r})"]
    if not launch.is_this_machine(host):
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
            # A shell's start-up files may print something first.
            line = next((line for line in process.stdout if line.startswith('{"machine"')), "")
            return Answer(host, "", json.loads(line), _seconds_ahead(process.stdin, process.stdout))
        except OSError, ValueError:  # The process has exited or was killed.
            process.kill()
            errors.seek(0)
            said = (errors.read().strip().splitlines() or [f"nothing for {_SECONDS:g} s"])[-1]
            return Answer(
                host,
                f"host {host.name} (line {host.line}): its Python does not answer ({said}): "
                "install the same environment there",
            )
        finally:
            limit.cancel()


def _seconds_ahead(questions: IO[str], times: IO[str]) -> float:
    """Estimates the clock offset from the fastest round trip, assuming that the host answered in its middle."""
    samples = []
    for _ in range(_NUM_CLOCK_SAMPLES):
        asked = time.time()
        questions.write("\n")
        questions.flush()
        there = float(times.readline())
        answered = time.time()
        samples.append((answered - asked, there - (asked + answered) / 2))
    return min(samples)[1]
