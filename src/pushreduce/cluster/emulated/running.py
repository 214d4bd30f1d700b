"""Runs a command in a host of an emulated cluster, and afterwards stops everything that it started on any host."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType

from pushreduce.cluster.emulated import namespaces, plan, secure_shell
from pushreduce.cluster.emulated.plan import Cluster

_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def run(cluster: Cluster, host: str, command: list[str]) -> int:
    """Runs the command and returns its exit code, or 128 plus the number of the signal that ended it.

    Signals are forwarded to the command. However it ends, no process that carries this run's mark is left.
    """
    mark = f"{os.getpid()}.{time.time_ns()}"
    environment = {**secure_shell.environment(cluster), plan.MARK: mark}
    # This code always runs as root, which Open MPI refuses unless these variables are set.
    for family in ("OMPI", "PRTE"):
        for name in (f"{family}_ALLOW_RUN_AS_ROOT", f"{family}_ALLOW_RUN_AS_ROOT_CONFIRM"):
            environment.setdefault(name, "1")
    inside = plan.enter_command(namespaces.holder_pid(cluster, host), command, os.getcwd())
    # On a terminal, the command stays in the foreground process group, so that it can read input and gets Ctrl-C.
    has_terminal = sys.stdin is not None and sys.stdin.isatty()
    namespaces_of_cluster = [cluster.namespace(each) for each in cluster.hosts]
    children: list[subprocess.Popen[bytes]] = []
    try:
        _pass_on_signals(children, has_terminal)
        child = subprocess.Popen(
            # If this process is killed, the command gets SIGTERM.
            ["setpriv", "--pdeathsig", "TERM", *inside],
            env=environment,
            start_new_session=not has_terminal,
        )
        children.append(child)
        code = child.wait()
    finally:
        namespaces.kill(lambda: _marked(namespaces.pids_in(namespaces_of_cluster), mark))
    return code if code >= 0 else 128 - code


def _pass_on_signals(children: list[subprocess.Popen[bytes]], has_terminal: bool) -> None:
    """Installs handlers that forward signals to the child. If there is no child yet, a signal ends this process."""

    def pass_on(number: int, _frame: FrameType | None) -> None:
        if not children:
            sys.exit(128 + number)
        if number != signal.SIGINT:
            children[0].send_signal(number)
        elif not has_terminal and children[0].poll() is None:
            # Signal the whole process group, as a terminal does. Shells rely on that.
            os.killpg(children[0].pid, number)

    for number in _FORWARDED:
        signal.signal(number, pass_on)


def _marked(pids: set[int], mark: str) -> set[int]:
    """Returns those of the processes that have the mark in their environment."""
    entry = f"{plan.MARK}={mark}".encode()
    found = set()
    for pid in pids:
        with suppress(OSError):  # The process may have exited.
            if entry in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                found.add(pid)
    return found
