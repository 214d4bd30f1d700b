"""Trains a model with decentralised SGD.

horovodrun -np 4 python src/train.py              four workers on this machine, LASGD on digits
mpirun -np 4 python src/train.py --tau-max 5      the same by MPI's own launcher
python src/train.py --help                        one worker needs no launcher; all options
"""

from pushreduce.communication.mpi.health import shutdown

if __name__ == "__main__":
    shutdown.install_exception_hook()  # a rank that fails in the imports below must not leave the others waiting for it
    from pushreduce.cli.entry import run
    from pushreduce.cli.train import main

    run(main)
