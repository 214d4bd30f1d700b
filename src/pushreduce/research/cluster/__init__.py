"""Starts, supervises and checks jobs on several hosts, and builds emulated clusters."""

ALLOW_ROOT = {f"{mpi}_ALLOW_RUN_AS_ROOT{end}": "1" for mpi in ("OMPI", "PRTE") for end in ("", "_CONFIRM")}
"""The environment variables without which Open MPI refuses to run as root."""
