"""Imports mpi4py's `MPI` without initialising it. `startup/mpi_start.py` does that after it has set the environment."""

import mpi4py

mpi4py.rc.initialize = False
from mpi4py import MPI  # noqa: E402

__all__ = ["MPI"]
