"""Trains a model with decentralised SGD. It is the same as `pushreduce train`.

horovodrun -np 4 python src/train.py                 four workers on this machine train on digits with LASGD
mpirun -np 4 python src/train.py --algorithm sgp     the same with SGP and with MPI's own launcher
python src/train.py --help                           lists all options
"""

from pushreduce.communication.runtime.health import shutdown

if __name__ == "__main__":
    # If an import fails on one rank, the other ranks must not be left waiting for it.
    shutdown.install_exception_hook(is_own_command=True)
    from pushreduce.cli.entry import run
    from pushreduce.cli.train import main

    run(main)
