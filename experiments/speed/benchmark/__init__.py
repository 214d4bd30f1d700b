"""Benchmarks of pushreduce's speed and memory against plain PyTorch, Horovod, DDP and raw MPI."""
