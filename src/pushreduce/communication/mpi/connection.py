"""Starts and ends a job on Horovod and MPI. This module implements `runtime.backend.Backend`.

It starts MPI and then Horovod, in the same order on all ranks, and checks that they work together.
`startup/mpi_start.py` initialises MPI, `horovod_mpi.py` does the communication during a run, and
`runtime/health/shutdown.py` ends the process. mpi4py and Horovod are only imported inside functions, so importing this
module starts nothing.
"""

from __future__ import annotations

import ctypes
import os
import socket
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import psutil

from pushreduce.communication.interface.averages import RING_THRESHOLD_BYTES
from pushreduce.communication.mpi.collectives import host_leaders
from pushreduce.communication.mpi.startup import mpi_settings, timer_slack
from pushreduce.communication.mpi.startup.mpi_start import (
    INSTALL_COMMAND,
    REMEDY,
    mpi_library,
    rank_without_horovod,
    settings_made,
    start_mpi,
    unlink_shared_memory,
)
from pushreduce.communication.runtime import backend, host_facts
from pushreduce.communication.runtime.consistency import (
    check_consistency,
    raise_first_problem,
    warn_if_crowded,
)
from pushreduce.communication.runtime.health import heartbeat, shutdown
from pushreduce.communication.runtime.launch import (
    DEFAULT_GROUP,
    SIZE_OF_GLOO,
    SIZE_OF_SRUN,
    SIZE_OF_TORCHRUN,
    StartupError,
    one_line,
    this_launch,
)

if TYPE_CHECKING:  # This import needs torch, and reporting bad settings should not have to load torch.
    from pushreduce.communication.interface.communicator import Communicator

_OTHER_MPI = "use an MPI that has it (`pushreduce install-horovod --mpi mpich` in a new environment)"

VARIABLE = "CUDA_VISIBLE_DEVICES"
_PROXY = "hydra_pmi_proxy"
_CUDA_ERROR_NOT_INITIALIZED = 3


@dataclass(frozen=True)
class Process:
    """The position of this process in the job."""

    rank: int
    size: int
    local_rank: int
    """The rank among the processes of this host."""
    local_size: int
    mpi_library: str
    """The first line of `MPI_Get_library_version`."""


def start(
    *,
    quiet: bool = False,
    problem: str = "",
    worker: str = "process",
    settings: Mapping[str, str] | None = None,
) -> Process:
    """Starts MPI with MPI_THREAD_MULTIPLE, and Horovod on top of it. It is collective and idempotent.

    Each rank uses one torch thread unless OMP_NUM_THREADS is set.

    Args:
        quiet: suppresses rank 0's warning that a host has more ranks than cores.
        problem: an error that this rank has already found. If any rank has one, all ranks refuse to start.
        worker: "host" prepares Horovod to average between the hosts' first ranks (see `split_by_host`).
        settings: the program's settings by option name. They must be the same on all ranks.

    Raises:
        StartupError: on all ranks, if a rank reports a problem, MPI or Horovod is missing, MPI_THREAD_MULTIPLE is not
            supported, or two MPI libraries are loaded. It is also raised if MPI, Horovod and the launcher disagree
            about the ranks, or if the ranks differ in settings, versions, source files or clocks.
    """
    one_thread = os.environ.setdefault("OMP_NUM_THREADS", "1") == "1"
    backend.use("mpi")
    launch = this_launch()
    if launch.variable in (SIZE_OF_TORCHRUN, DEFAULT_GROUP) and launch.num_ranks > 1:
        raise StartupError(
            f"torchrun or a similar launcher started {launch.num_ranks} processes ({launch.variable}), which would "
            f"each train alone on the MPI backend: use the torch backend, or mpirun -np {launch.num_ranks}"
        )
    mpi = start_mpi()
    world = mpi.COMM_WORLD
    if world.size == 1 and launch.num_ranks > 1:
        remedy = "use mpirun or horovodrun of the activated environment"
        if launch.variable == SIZE_OF_GLOO:
            remedy = "leave --gloo out of horovodrun"
        elif launch.variable == SIZE_OF_SRUN:
            remedy += f", or set {backend.VARIABLE}=torch"
        raise StartupError(
            f"the launcher started {launch.num_ranks} ranks ({launch.variable}), but MPI sees only one, so the "
            f"launcher does not belong to {mpi_library()}: {remedy}"
        )
    raise_first_problem(world, problem)
    check_consistency(world, settings or {}, with_mpi=True)
    unlink_shared_memory()
    if (about_gpus := restore_visible_gpus(world.allgather)) and world.rank == 0:
        shutdown.say(about_gpus)
    shutdown.install_exit_barrier(world)
    heartbeat_problem = heartbeat.start(world)
    if heartbeat_problem and world.rank == 0:
        shutdown.say(f"warning: {heartbeat_problem}")
    try:
        _check_horovod_torch_version()
        import horovod.torch as hvd
    except (ImportError, OSError) as error:  # OSError means that a shared library is missing.
        problem = f"Horovod cannot be loaded ({one_line(error)}); {REMEDY}"
    else:
        problem = _find_mpi_problem(mpi)
    raise_first_problem(world, problem)
    host = world.Split_type(mpi.COMM_TYPE_SHARED, key=world.rank)
    places = world.allgather((host.rank, worker))
    with timer_slack.for_new_threads():
        host_leaders.init_horovod(hvd, places)
    shutdown.register_exit_handler()
    problem = ""
    if (hvd.rank(), hvd.size()) != (world.rank, world.size):
        problem = (
            f"this process is rank {world.rank} of {world.size} in MPI but rank {hvd.rank()} of {hvd.size()} in "
            f"Horovod, so Horovod is not using this MPI: unset HOROVOD_CONTROLLER, or run {INSTALL_COMMAND}"
        )
    elif not hvd.mpi_threads_supported():
        problem = f"Horovod reports that {mpi_library()} has no MPI_THREAD_MULTIPLE; {_OTHER_MPI}"
    raise_first_problem(world, problem)
    import torch

    from pushreduce.communication.runtime.devices import nccl

    settings_made.update(nccl.stay_in_vpn(world.allgather, settings_made))
    if one_thread:
        torch.set_num_threads(1)
    process = Process(world.rank, world.size, host.rank, host.size, mpi_library())
    host.Free()
    warn_if_crowded(world, process.local_size, quiet=quiet)
    return process


def connect(
    problem: str = "", worker: str = "process", settings: Mapping[str, str] | None = None
) -> Communicator:
    """Starts MPI and Horovod for a training script, and returns this rank's communicator. It is collective.

    Afterwards, an uncaught exception on any rank ends all ranks. If start-up fails, or if any rank passes a `problem`
    such as a mistake in its settings, the job prints one line and exits with code 2. Pass `worker="host"` to use
    `HostWorker`. `start` describes the arguments.
    """
    backend.use("mpi")
    shutdown.install_exception_hook()
    try:
        start(problem=problem, worker=worker, settings=settings)
    except StartupError as error:
        shutdown.exit_with_bad_input(str(error))
    from pushreduce.communication.mpi.horovod_mpi import HorovodMPI

    return HorovodMPI()


def rank() -> int:
    return rank_without_horovod()


def report_together(message: str, exit_code: int) -> None:
    launch = this_launch()
    try:
        mpi = start_mpi()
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
        mpi = start_mpi()
    except Exception:  # The reason for the abort has already been printed.
        shutdown.notify_launcher(exit_code)
        os._exit(exit_code)
    time.sleep(shutdown.SECONDS_TO_FORWARD)
    if mpi.COMM_WORLD.Get_size() > 1:  # There may be no launcher, and MPI would add a line of its own.
        mpi.COMM_WORLD.Abort(exit_code)
    os._exit(exit_code)


def stop() -> None:
    """Stops Horovod. MPI is finalised later, when the interpreter exits."""
    if "horovod.torch" in sys.modules:
        import horovod.torch as hvd

        if hvd.is_initialized():
            hvd.shutdown()


def describe() -> dict[str, Any]:
    ring = "MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE" in settings_made
    return {
        "horovod": version("horovod"),
        "mpi4py": version("mpi4py"),
        "mpi_library": mpi_library(),
        "all_reduce": f"ring from {RING_THRESHOLD_BYTES} bytes" if ring else "the MPI's default",
        "settings_made": dict(settings_made),
    }


def _check_horovod_torch_version() -> None:
    """Raises ImportError if Horovod was built for another torch, with which it may load and then misread memory."""
    built_for = host_facts.torch_of_horovod()
    found = host_facts.release("torch")
    if built_for not in (found, host_facts.MISSING):
        raise ImportError(f"it was built for torch {built_for}, and {found} is installed")


def _find_mpi_problem(mpi: Any) -> str:
    libraries = mpi_settings.mpi_libraries(Path("/proc/self/maps").read_text())
    if len(libraries) > 1:
        return (
            f"two MPI libraries in one process ({', '.join(libraries)}) mean that Horovod and mpi4py were built for "
            f"different MPIs: run {INSTALL_COMMAND}, and use this environment's mpirun or horovodrun"
        )
    if mpi.Query_thread() != mpi.THREAD_MULTIPLE:
        return f"{mpi_library()} has no MPI_THREAD_MULTIPLE; {_OTHER_MPI}"
    return ""


def restore_visible_gpus(allgather: Callable[[Any], list[Any]]) -> str:
    """Gives this rank its host's own CUDA_VISIBLE_DEVICES if it has the first host's instead. It is collective.

    A value that differs from the first host's was given on purpose, as with `mpirun -genv`, and is kept.

    The variable numbers the GPUs of one host, but MPICH's mpirun, which horovodrun also uses, forwards every variable.
    On each host it starts the ranks from a proxy process, whose own environment still has that host's value. Open MPI
    forwards only what it is told to.

    Returns:
        A line that tells the user what happened, or an empty string. It is the same on all ranks.
    """
    value = os.environ.get(VARIABLE)
    of_host = _value_of_host(value)
    of_first_host = allgather(of_host)[0]
    is_forwarded = value is not None and value == of_first_host and value != of_host
    is_too_late = is_forwarded and _has_cuda_started()
    if is_forwarded and not is_too_late:
        del os.environ[VARIABLE]
        if of_host is not None:
            os.environ[VARIABLE] = of_host
    forwarded, too_late = zip(*allgather((is_forwarded, is_too_late)), strict=True)
    if any(too_late):
        return (
            f"warning: mpirun has copied {VARIABLE}={of_first_host} to other hosts, where CUDA has already read it: "
            "call pushreduce.init() before torch.cuda, or start the job with `pushreduce launch`"
        )
    if any(forwarded):
        return (
            f"note: {VARIABLE}={of_first_host} applies only to the first host: to choose the same GPUs on all hosts, "
            f"unset it and start the ranks as `env {VARIABLE}={of_first_host} python ...`"
        )
    return ""


def _value_of_host(default: str | None) -> str | None:
    """Returns the variable's value in MPICH's proxy, or `default` if this process has no such ancestor."""
    try:
        proxy = next((parent for parent in psutil.Process().parents() if parent.name() == _PROXY), None)
        return default if proxy is None else proxy.environ().get(VARIABLE)
    except psutil.Error:  # The ancestors belong to another user, as they may in a container.
        return default


def _has_cuda_started() -> bool:
    """Returns whether CUDA's driver has read the variable. Even `torch.cuda.is_available()` makes it do so."""
    try:
        driver = ctypes.CDLL("libcuda.so.1", mode=os.RTLD_NOLOAD)
    except OSError:  # It has not been loaded.
        return False
    return bool(driver.cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != _CUDA_ERROR_NOT_INITIALIZED)
