"""The communication backend for real and emulated clusters, built on Horovod and MPI.

This is the only package that imports Horovod and mpi4py. It covers start-up, collectives, one-sided windows, signals
and shutdown, and it does not depend on algorithms or on the training loop.
"""
