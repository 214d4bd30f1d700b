"""The self-test that `pushreduce install-horovod` runs on two ranks.

`connection.start` already refuses two MPI libraries, a thread level below MPI_THREAD_MULTIPLE and ranks that disagree.
This adds averages through Horovod, also on the GPUs if there are any, and one one-sided message. It prints one line,
and exits with code 2 on failure.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from pushreduce.communication.mpi import connection
from pushreduce.communication.mpi.startup.mpi_settings import mpi_libraries
from pushreduce.communication.runtime.health import shutdown

if TYPE_CHECKING:
    from pushreduce.communication.interface.communicator import Communicator

_NUM_ELEMENTS = 1 << 18


def libraries_of_mpi4py() -> list[str]:
    """Returns the MPI libraries that mpi4py loads, without starting MPI."""
    import_module("pushreduce.communication.mpi.library")
    return mpi_libraries(Path("/proc/self/maps").read_text())


def check_averages(communicator: Communicator) -> str:
    """Averages on the CPU and on the ranks' GPUs, and exits with code 2 if a mean is wrong. It is collective.

    Returns:
        A sentence about the GPUs, or an empty string if no rank has one.
    """
    import horovod.torch as hvd
    import torch

    from pushreduce.communication.runtime.devices import gpus

    def check(device: torch.device) -> None:
        own = torch.full((_NUM_ELEMENTS,), float(communicator.rank), device=device)
        mean = communicator.average(own, "check.mean").cpu()
        if not all(communicator.allgather(torch.allclose(mean, torch.tensor((communicator.size - 1) / 2)))):
            shutdown.exit_with_bad_input(
                f"Horovod's averages are wrong on the {'CPU' if device.type == 'cpu' else 'GPUs'}: build it again with "
                "`pushreduce install-horovod --replace`"
            )

    check(torch.device("cpu"))
    gpu = gpus.gpu_of(communicator.local_rank)
    uuid = None if gpu is None else str(torch.cuda.get_device_properties(gpu.index).uuid)
    problem = gpus.driver_problem(communicator.local_rank)
    uuids, has_nccl, problems = zip(
        *communicator.allgather((uuid, bool(hvd.nccl_built()), problem)), strict=True
    )
    if any(problems):
        return f"The GPUs were not tested: {next(filter(None, problems))}"
    if gpu is None or not all(uuids):
        return "The GPUs were not tested, because some ranks have none" if any(uuids) else ""
    if all(has_nccl) and len(set(uuids)) < len(uuids):
        return "The GPUs were not tested, because NCCL needs a separate GPU for each rank"
    torch.cuda.set_device(gpu)
    check(gpu)
    return f"Averages of CUDA tensors work, through {'NCCL' if all(has_nccl) else 'host memory'}"


def main() -> None:
    """Runs the self-test on this rank."""
    shutdown.install_exception_hook()
    try:
        process = connection.start(quiet=True)
    except connection.StartupError as error:
        shutdown.exit_with_bad_input(str(error))
    from mpi4py import MPI

    from pushreduce.communication.mpi.horovod_mpi import HorovodMPI

    about_gpus = check_averages(HorovodMPI())
    world = MPI.COMM_WORLD
    window = MPI.Win.Allocate(8, 8, comm=world)
    memory: Any = window.tomemory()  # The stubs of mpi4py and NumPy disagree about this buffer type.
    received = np.frombuffer(memory, dtype=np.int64)
    received[0] = -1
    world.Barrier()
    window.Lock_all()
    window.Put(np.array([process.rank], dtype=np.int64), (process.rank + 1) % process.size)
    window.Flush_all()
    world.Barrier()
    window.Sync()
    arrived = int(received[0]) == (process.rank - 1) % process.size
    window.Unlock_all()
    window.Free()
    if not all(world.allgather(arrived)):
        shutdown.exit_with_bad_input(f"one-sided messages of {process.mpi_library} do not arrive")
    if process.rank == 0:
        print(
            f"Horovod and mpi4py agree on {process.size} ranks of {process.mpi_library}: they load the same "
            "library, and MPI_THREAD_MULTIPLE, averages and one-sided messages work"
            + (f". {about_gpus}" if about_gpus else ""),
            flush=True,
        )
    shutdown.shut_down()


if __name__ == "__main__":
    main()
