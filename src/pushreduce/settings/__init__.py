"""Reads, checks and saves settings. This package imports neither torch nor MPI.

It defines what a section of settings is, but no sections. Each component (an algorithm, a workload, the optimizer)
defines its own, and `research/training/settings/` combines them into the settings of a run.
"""
