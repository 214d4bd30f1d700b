"""Sets the environment variables that the MPI library needs, and then initialises MPI once.

`mpi_settings.py` chooses the variables, and `connection.py` starts Horovod. mpi4py is only imported inside functions,
so importing this module starts nothing.
"""

from __future__ import annotations

import os
import re
import socket
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from pushreduce.communication.mpi.startup import mpi_settings, timer_slack
from pushreduce.communication.runtime import emulated_host, host_facts
from pushreduce.communication.runtime.health import keepalive
from pushreduce.communication.runtime.launch import StartupError, num_cores, one_line, this_launch

settings_made: dict[str, str] = {}
"""The environment variables that were set before MPI started."""

INSTALL_COMMAND = "`pushreduce install-horovod --replace`"
"""The command that installs matching builds of mpi4py and Horovod."""
REMEDY = f"run {INSTALL_COMMAND}, or start the job with torchrun, which needs neither MPI nor Horovod"


def start_mpi() -> Any:
    """Returns the module `mpi4py.MPI`. The first call sets the environment and initialises MPI."""
    try:
        import mpi4py

        mpi4py.rc.initialize = False
        mpi4py.rc.finalize = True
        from mpi4py import MPI
    except (ImportError, RuntimeError) as error:
        lacks_only_mpi4py = find_spec("mpi4py") is None and find_spec("horovod") is not None
        remedy = "run `pip install mpi4py`" if lacks_only_mpi4py else REMEDY
        raise StartupError(f"MPI cannot be loaded ({one_line(error)}); {remedy}") from error
    if not MPI.Is_initialized():
        import psutil

        launch = this_launch()
        if launch.rank < launch.local_rank:  # MPICH would wait forever for the missing rank.
            raise StartupError(
                f"process {launch.local_rank} of this host (counted from 0) has rank {launch.rank}, so two processes "
                "have the same rank: do not set PMI_RANK or similar variables, because mpirun sets them"
            )
        version = MPI.Get_library_version()
        up = {name for name, state in psutil.net_if_stats().items() if state.isup}
        interfaces = {
            name
            for name, addresses in psutil.net_if_addrs().items()
            if name in up and any(address.family == socket.AF_INET for address in addresses)
        }
        has_rdma = any(Path("/sys/class/infiniband").glob("*"))
        stretch = emulated_host.this_host().time_stretch
        made = mpi_settings.before_mpi(
            version, launch, num_cores(), interfaces, has_rdma, os.environ, stretch
        )
        libraries = mpi_settings.mpi_libraries(Path("/proc/self/maps").read_text())
        if mpi_settings.library_name(version) == "mpich" and len(libraries) == 1:
            made |= mpi_settings.ring_variables(Path(libraries[0]), launch, os.environ)
        timer_slack.pause_seconds = mpi_settings.pause_seconds(launch, num_cores(), has_rdma, os.environ)
        timer_slack.lengthen(mpi_settings.crowded_pause_seconds(launch, num_cores()))
        os.environ.update(made)
        settings_made.update(made)
        with keepalive.for_new_sockets():
            MPI.Init_thread(MPI.THREAD_MULTIPLE)
    return MPI


def unlink_shared_memory() -> None:
    """Unlinks MPICH's shared-memory file for this host. Call it once all ranks have opened that file.

    The system then frees the memory when the last rank exits. Otherwise, killed ranks would leave the file in /dev/shm.
    """
    for path in re.findall(r"\s(/dev/shm/mpich_shm_\S+)$", Path("/proc/self/maps").read_text(), re.MULTILINE):
        Path(path).unlink(missing_ok=True)  # Another rank may have removed it already.


def rank_without_horovod() -> int:
    """Returns this process's rank and starts only MPI, so that bad settings can be reported before the slow imports.

    If MPI cannot start, it returns the rank from the launcher's variables, or 0.
    """
    launch = this_launch()
    try:
        world = start_mpi().COMM_WORLD
    except Exception:  # The code that needs MPI reports this error.
        return launch.rank
    # Under the mpirun of a different MPI, every process sees itself as rank 0 of 1.
    return launch.rank if world.size == 1 else world.rank


def mpi_library() -> str:
    """Starts MPI and returns the first line of `MPI_Get_library_version`."""
    start_mpi()
    return host_facts.mpi_library()
