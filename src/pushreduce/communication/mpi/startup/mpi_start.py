"""The start of MPI: what this MPI needs is put into the environment, then MPI is initialised, once.

Owns the setting of what must be set before MPI starts; `mpi_settings.py` decides it. Horovod is started by
`startup.py`. mpi4py is imported inside functions only: importing this module starts nothing.
"""

from __future__ import annotations

import os
import re
import socket
from pathlib import Path
from typing import Any

from pushreduce.communication.mpi.startup import emulated_host, host_facts, mpi_settings

settings_made: dict[str, str] = {}
"""What was put into the environment before MPI started."""

SET_UP = "scripts/setup.sh, or scripts/install_horovod.sh in an environment of your own"
"""What makes MPI, mpi4py and Horovod fit each other."""


class StartupError(ValueError):
    """MPI and Horovod cannot be used as they are; one line, with the remedy. Raised on all ranks."""


def start_mpi() -> Any:
    """The module `mpi4py.MPI`, initialised; what this MPI needs is in the environment before it starts."""
    try:
        import mpi4py

        mpi4py.rc.initialize = False
        mpi4py.rc.finalize = True
        from mpi4py import MPI
    except (ImportError, RuntimeError) as error:
        raise StartupError(f"MPI cannot be loaded ({one_line(error)}); run {SET_UP}") from error
    if not MPI.Is_initialized():
        import psutil

        launch = read_launch()
        if launch.rank < launch.local_rank:  # MPICH would wait for the missing rank for ever
            raise StartupError(
                f"this is called rank {launch.rank}, and is process {launch.local_rank} of its host, counted from 0: "
                "another one is called so, too; leave PMI_RANK and the like to mpirun"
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
        os.environ.update(made)
        settings_made.update(made)
        MPI.Init_thread(MPI.THREAD_MULTIPLE)
    return MPI


def forget_shared_memory() -> None:
    """Takes away the name of the memory that MPICH has made for a host's ranks, once all of them have opened it.

    Else the file would stay in /dev/shm for ever where they are killed; so the system takes it back with the last.
    """
    for path in re.findall(r"\s(/dev/shm/mpich_shm_\S+)$", Path("/proc/self/maps").read_text(), re.MULTILINE):
        Path(path).unlink(missing_ok=True)  # another rank may have done so


def rank_without_horovod() -> int:
    """This process's rank; starts MPI only. For messages about settings, before anything else is imported.

    Where MPI itself cannot be started: the rank that the launcher's environment names, or 0.
    """
    launch = read_launch()
    try:
        world = start_mpi().COMM_WORLD
    except Exception:  # said by whoever needs MPI
        return launch.rank
    # Launched by another MPI's mpirun, every rank is rank 0 of 1 to MPI.
    return launch.rank if world.size == 1 else world.rank


def read_launch() -> mpi_settings.Launch:
    """What this process's launcher says of its place."""
    return mpi_settings.read_launch(os.environ, on_terminal=os.isatty(0))


def mpi_library() -> str:
    """First line of what `MPI_Get_library_version` says."""
    start_mpi()
    return host_facts.mpi_library()


def num_cores() -> int:
    """Processors of this host; not the affinity, since launchers bind each rank to a core or two."""
    return os.cpu_count() or 1


def one_line(error: BaseException) -> str:
    """What an error says, without its further lines."""
    return str(error).strip().split("\n")[0] or type(error).__name__
