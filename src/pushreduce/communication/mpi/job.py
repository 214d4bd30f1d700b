"""Starts and ends a job on Horovod and MPI. This module implements `runtime.backend.Backend`."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Mapping
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, NoReturn

from pushreduce.communication.interface.averages import RING_THRESHOLD_BYTES
from pushreduce.communication.mpi import connection
from pushreduce.communication.mpi.startup import mpi_start
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import this_launch

if TYPE_CHECKING:
    from pushreduce.communication.interface.communicator import Communicator


def connect(problem: str, worker: str, settings: Mapping[str, str]) -> Communicator:
    return connection.connect(problem, worker=worker, settings=settings)


def rank() -> int:
    return mpi_start.rank_without_horovod()


def report_together(message: str, exit_code: int) -> None:
    launch = this_launch()
    try:
        mpi = mpi_start.start_mpi()
    except Exception:  # The message either describes this failure or matters more.
        # This may be the only rank that cannot start MPI, so it prints the message itself.
        where = f" (rank {launch.rank} on {socket.gethostname()})" if launch.num_ranks > 1 else ""
        shutdown.say(message + where)
        shutdown.notify_launcher(exit_code)
        return
    if rank() == 0:
        shutdown.say(message)
    mpi.COMM_WORLD.Barrier()


def abort(message: str, exit_code: int) -> NoReturn:
    try:
        mpi = mpi_start.start_mpi()
    except Exception:  # The reason for the abort has already been printed.
        shutdown.notify_launcher(exit_code)
        os._exit(exit_code)
    time.sleep(shutdown.SECONDS_TO_FORWARD)
    mpi.COMM_WORLD.Abort(exit_code)
    os._exit(exit_code)


def stop() -> None:
    """Stops Horovod. MPI is finalised later, when the interpreter exits."""
    if "horovod.torch" in sys.modules:
        import horovod.torch as hvd

        if hvd.is_initialized():
            hvd.shutdown()


def describe() -> dict[str, Any]:
    ring = "MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE" in mpi_start.settings_made
    return {
        "horovod": version("horovod"),
        "mpi4py": version("mpi4py"),
        "mpi_library": mpi_start.mpi_library(),
        "all_reduce": f"ring from {RING_THRESHOLD_BYTES} bytes" if ring else "the MPI's default",
        "settings_made": dict(mpi_start.settings_made),
    }
