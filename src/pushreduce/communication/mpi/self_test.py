"""The self-test that `pushreduce install-horovod` runs on two ranks.

`connection.start` already refuses two MPI libraries, a thread level below MPI_THREAD_MULTIPLE and ranks that disagree.
This adds one average through Horovod and one one-sided message. It prints one line, and exits with code 2 on failure.
"""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np

from pushreduce.communication.mpi import connection
from pushreduce.communication.mpi.startup.mpi_settings import mpi_libraries
from pushreduce.communication.runtime import shutdown


def libraries_of_mpi4py() -> list[str]:
    """Returns the MPI libraries that mpi4py loads, without starting MPI."""
    import mpi4py

    mpi4py.rc.initialize = False
    import_module("mpi4py.MPI")
    return mpi_libraries(Path("/proc/self/maps").read_text())


def main() -> None:
    """Runs the self-test on this rank."""
    shutdown.install_exception_hook()
    try:
        process = connection.start(quiet=True)
    except connection.StartupError as error:
        shutdown.exit_with_bad_input(str(error))
    import horovod.torch as hvd
    import torch
    from mpi4py import MPI

    mean = hvd.allreduce(torch.tensor([float(process.rank)]), name="check.mean")
    if mean.item() != (process.size - 1) / 2:
        shutdown.exit_with_bad_input(
            f"Horovod's average of the ranks is {mean.item()}, not {(process.size - 1) / 2}"
        )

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
            "library, and MPI_THREAD_MULTIPLE, averages and one-sided messages work",
            flush=True,
        )
    shutdown.shut_down()


if __name__ == "__main__":
    main()
