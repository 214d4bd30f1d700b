"""The experiments, benchmarks and table generators of pushreduce. They are not part of the wheel.

Run a script from the repository root as `python -m experiments.FOLDER.MODULE`. Shared code is in `harness`.
"""
