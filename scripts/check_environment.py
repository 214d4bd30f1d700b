"""Checks that MPI, mpi4py and Horovod work together. `pushreduce install-horovod --check` runs it on two ranks.

    mpirun -np 2 python scripts/check_environment.py

It prints one line, and exits with code 2 if a check fails.
"""

from pushreduce.communication.mpi.self_test import main

if __name__ == "__main__":
    main()
