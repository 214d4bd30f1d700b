"""The cluster that is there: Horovod and MPI, from the start of a process to its end.

The only room that imports Horovod and mpi4py: averages, one-sided windows, hosts, signals, aborts. It knows no
algorithm and no training.
"""
