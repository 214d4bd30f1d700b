"""The beginning of a process: MPI, then Horovod, in one order everywhere.

Owns the checks that MPI and Horovod are fit to be used together, and the way in for a training script. The start of MPI
alone is `mpi_start.py`'s, every end `shutdown.py`'s, the communication of a run `horovod_mpi.py`'s. mpi4py and Horovod
are imported inside functions only: importing this module starts nothing.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pushreduce.communication.mpi.collectives import host_leaders
from pushreduce.communication.mpi.health import heartbeat, shutdown
from pushreduce.communication.mpi.startup import consistency, host_facts, mpi_settings
from pushreduce.communication.mpi.startup.mpi_start import (
    SET_UP,
    StartupError,
    forget_shared_memory,
    mpi_library,
    num_cores,
    one_line,
    read_launch,
    start_mpi,
)

if TYPE_CHECKING:  # it needs torch, which the messages about bad settings do without
    from pushreduce.communication.interface.communicator import Communicator

_OTHER_MPI = "use an MPI that has it (scripts/setup.sh --mpi mpich)"


@dataclass(frozen=True)
class Process:
    """This process's place in the job."""

    rank: int
    size: int
    local_rank: int
    """Rank among the processes of this host."""
    local_size: int
    mpi_library: str
    """First line of what `MPI_Get_library_version` says."""


def start(
    *,
    quiet: bool = False,
    problem: str = "",
    worker: str = "process",
    settings: Mapping[str, str] | None = None,
) -> Process:
    """Starts MPI at MPI_THREAD_MULTIPLE and Horovod on it. Collective; a second call returns the same.

    Sets one torch thread a rank unless OMP_NUM_THREADS is set. Warns on rank 0, unless `quiet`, where a host
    has more ranks than cores.

    Args:
        problem: what this rank has found wrong before; all ranks then refuse to start.
        worker: "host": gets Horovod ready to average among the first ranks of all hosts (`split_by_host`).
        settings: the program's, by option, which have to be the same on all ranks.

    Raises:
        StartupError: on all ranks alike, where there was a problem, MPI or Horovod is missing, the thread level is
            below MPI_THREAD_MULTIPLE, there are two MPI libraries, or they or the launcher disagree about ranks; where
            ranks differ in settings, versions, this program's files or the time.
    """
    one_thread = os.environ.setdefault("OMP_NUM_THREADS", "1") == "1"
    launch = read_launch()
    if launch.variable == mpi_settings.SIZE_OF_TORCHRUN and launch.num_ranks > 1:
        raise StartupError(
            f"torchrun or a similar launcher started {launch.num_ranks} processes ({launch.variable}), which would "
            f"each train alone, because pushreduce needs MPI: start it with mpirun -np {launch.num_ranks} python ..."
        )
    mpi = start_mpi()
    world = mpi.COMM_WORLD
    if world.size == 1 and launch.num_ranks > 1:
        remedy = "use mpirun or horovodrun of the activated environment"
        if launch.variable == mpi_settings.SIZE_OF_GLOO:
            remedy = "leave --gloo out of horovodrun"
        raise StartupError(
            f"the launcher started {launch.num_ranks} ranks ({launch.variable}), but each believes to be "
            f"alone: the launcher is not that of {mpi_library()}; {remedy}"
        )
    _agree(world, problem)
    _refuse_differences(world, settings or {})
    forget_shared_memory()
    shutdown.meet_at_end(world)
    unwatched = heartbeat.start(world)
    if unwatched and world.rank == 0:
        shutdown.say(f"warning: {unwatched}")
    try:
        _refuse_other_torch()
        import horovod.torch as hvd
    except (ImportError, OSError) as error:  # OSError: a library that it needs is missing
        problem = f"Horovod cannot be loaded ({one_line(error)}); run {SET_UP}"
    else:
        problem = _unfit_before_horovod(mpi)
    _agree(world, problem)
    host = world.Split_type(mpi.COMM_TYPE_SHARED, key=world.rank)
    host_leaders.init_horovod(hvd, world.allgather((host.rank, worker)))
    shutdown.end_before_horovod()
    problem = ""
    if (hvd.rank(), hvd.size()) != (world.rank, world.size):
        problem = (
            f"MPI calls this rank {world.rank} of {world.size}, Horovod {hvd.rank()} of {hvd.size()}: it "
            f"does not run on this MPI; unset HOROVOD_CONTROLLER, or build Horovod again with {SET_UP}"
        )
    elif not hvd.mpi_threads_supported():
        problem = f"Horovod says that {mpi_library()} has no MPI_THREAD_MULTIPLE; {_OTHER_MPI}"
    _agree(world, problem)
    import torch

    if one_thread:
        torch.set_num_threads(1)
    process = Process(world.rank, world.size, host.rank, host.size, mpi_library())
    host.Free()
    crowded = [size for size in world.allgather(process.local_size - num_cores()) if size > 0]
    if crowded and process.rank == 0 and not quiet:
        shutdown.say(
            f"warning: a host has {max(crowded)} more ranks than cores: times are not those of a real cluster"
        )
    return process


def connect(
    problem: str = "", *, worker: str = "process", settings: Mapping[str, str] | None = None
) -> Communicator:
    """The way in for a training script: starts everything and returns this rank's communicator. Collective.

    An uncaught exception on any rank ends all. Where the ranks cannot be started, or any has found a `problem` before
    (a mistake in its settings), all end with one line and exit code 2. `worker` is "host" where `HostWorker` is used,
    `settings` as in `start`.
    """
    shutdown.install_exception_hook()
    try:
        start(problem=problem, worker=worker, settings=settings)
    except StartupError as error:
        shutdown.exit_with_bad_input(str(error))
    from pushreduce.communication.mpi.horovod_mpi import HorovodMPI

    return HorovodMPI()


def _refuse_differences(world: Any, settings: Mapping[str, str]) -> None:
    """One small collective where nothing is wrong. All ranks have just met, so that their clocks can be compared."""
    if world.size == 1:
        return
    now = time.time()
    own = consistency.own_facts(settings)
    fingerprints, clocks = zip(*world.allgather((consistency.fingerprint(own), now)), strict=True)
    are_apart = max(clocks) - min(clocks) > consistency.MAX_CLOCK_DIFFERENCE_SECONDS
    if len(set(fingerprints)) == 1 and not are_apart:
        return
    hosts, facts = zip(*world.allgather((socket.gethostname(), own)), strict=True)
    found = consistency.differences(facts, hosts)
    if wrong_clock := consistency.wrong_clock(clocks, hosts, consistency.MAX_CLOCK_DIFFERENCE_SECONDS):
        found.append(wrong_clock)
    if found:
        raise StartupError(found[0].text)


def _refuse_other_torch() -> None:
    """Raises ImportError where Horovod was built for another torch: it may load, and then read memory wrongly."""
    built_for, found = host_facts.torch_of_horovod(), host_facts.release("torch")
    if built_for not in (found, host_facts.MISSING):
        raise ImportError(f"it was built for torch {built_for}, and {found} is installed")


def _unfit_before_horovod(mpi: Any) -> str:
    libraries = mpi_settings.mpi_libraries(Path("/proc/self/maps").read_text())
    if len(libraries) > 1:
        return (
            f"two MPI libraries in one process ({', '.join(libraries)}): Horovod and mpi4py were built for "
            f"different MPIs; run {SET_UP}, and use mpirun or horovodrun of that environment"
        )
    if mpi.Query_thread() != mpi.THREAD_MULTIPLE:
        return f"{mpi_library()} has no MPI_THREAD_MULTIPLE; {_OTHER_MPI}"
    return ""


def _agree(world: Any, problem: str) -> None:
    """Raises the first rank's problem on all ranks, so that none goes on alone."""
    problems = world.allgather(problem)
    for rank, other in enumerate(problems):
        if other:
            everywhere = problems.count(other) == world.size
            raise StartupError(other if everywhere else f"{other} (seen on rank {rank})")
