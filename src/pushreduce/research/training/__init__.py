"""The training loop and its parts: learning-rate schedule, evaluation, checkpointing and reporting.

This package names no algorithm and no data set. It displays and saves the quantities that they declare. Argument
parsing and exit codes are in `pushreduce.cli`.
"""
