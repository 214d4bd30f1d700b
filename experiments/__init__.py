"""The experiments, benchmarks and table generators of pushreduce. They are not part of the wheel."""
