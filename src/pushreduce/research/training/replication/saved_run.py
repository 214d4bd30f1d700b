"""Finds the run that a job is to resume, on any of its hosts."""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training.replication.run_identity import (
    IDENTITY,
    SETTINGS,
    RunIdentity,
    read_identity,
)
from pushreduce.research.training.settings.command_line import Request, SavedRun, read_saved_run

DEFAULT_PARENT = Path("runs")
"""The directory that holds the runs without a --run-dir."""


def find_saved_run(communicator: Communicator, request: Request, torchrun_job: str | None) -> SavedRun | None:
    """Returns the most recent settings that any host has of the run to resume, or None. It is collective.

    A job resumes if it asks to, or if torchrun has restarted it.

    Args:
        torchrun_job: This rank's result of `launchers.torchrun_job`.

    Raises:
        AgreedError: A host's copy of the run cannot be read.
    """
    run_dir = request.run_dir
    if not request.may_resume:
        started_here = agree(communicator, lambda: _started_by(torchrun_job, run_dir))
        name = next(filter(None, started_here), None)
        if name is None:
            return None
        run_dir = run_dir or str(DEFAULT_PARENT / Path(name).name)
    assert run_dir is not None
    copies = [saved for saved in agree(communicator, lambda: _read(run_dir)) if saved is not None]
    if not copies:
        return None
    identity, saved = max(copies, key=lambda copy: copy[0].generation if copy[0] else 0)
    data_dirs = identity.data_dirs if identity else {}
    host = socket.gethostname()
    return replace(saved, run_dir=run_dir, of_host={"data_dir": data_dirs[host]} if host in data_dirs else {})


def _started_by(torchrun_job: str | None, run_dir: str | None) -> str | None:
    """Returns the directory of the run that this torchrun job has already worked on, if this host has one."""
    if torchrun_job is None:
        return None
    candidates = (
        [Path(run_dir)] if run_dir else [path.parent for path in DEFAULT_PARENT.glob(f"*/{IDENTITY}")]
    )
    for directory in candidates:
        # The runs of other jobs may be unreadable. A damaged file in --run-dir is reported when the run is opened.
        with suppress(OSError, ValueError):
            identity = read_identity(directory)
            if identity and torchrun_job in identity.torchrun_jobs and (directory / SETTINGS).exists():
                return str(directory)
    return None


def _read(run_dir: str) -> tuple[RunIdentity | None, SavedRun] | None:
    """Returns the identity and the settings of this host's copy of the run."""
    if (saved := read_saved_run(run_dir)) is None:
        return None
    return read_identity(Path(run_dir)), saved
