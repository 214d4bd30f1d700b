"""Benchmarks of unchanged scripts under `pushreduce run`."""
