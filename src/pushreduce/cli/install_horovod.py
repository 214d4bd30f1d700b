"""Builds Horovod for the PyTorch, Python and MPI of this environment, and installs it with mpi4py.

It needs torch 2.15 or 2.16, a C++ compiler and make. It uses the MPI whose mpicxx and mpirun are on PATH (Open MPI
4.1 or newer, or MPICH 4 or newer). If you have no MPI, add --mpi mpich.

The first build takes 3 to 6 minutes. The wheel is cached in ~/.cache/pushreduce (or under XDG_CACHE_HOME), so later
installations for the same PyTorch, Python and MPI skip the build. The command ends with a self-test on two ranks.
The exit code is 2 if a prerequisite is missing, and 1 if the build or the self-test fails.
"""

from __future__ import annotations

import argparse
import sys

from pushreduce.cli.entry import clean_exit
from pushreduce.research.cluster.horovod_build import install
from pushreduce.research.cluster.horovod_build.toolchain import MPI_WHEELS
from pushreduce.research.cluster.horovod_build.wheel import BuildError
from pushreduce.settings.command_line import Parser

_COMMAND = "pushreduce install-horovod"


def build_parser() -> argparse.ArgumentParser:
    """Returns the parser of this command's options."""
    parser = Parser(_COMMAND, description=__doc__)
    parser.add_argument(
        "--mpi", choices=MPI_WHEELS, help="install this MPI from PyPI into the environment first"
    )
    parser.add_argument(
        "--gpu",
        action="store_const",
        const=True,
        help="build with NCCL (the default if torch has CUDA, and a GPU and a matching nvcc are found)",
    )
    parser.add_argument("--cpu", dest="gpu", action="store_const", const=False, help="build without NCCL")
    parser.add_argument(
        "--nvcc-from-pypi",
        action="store_true",
        help="build with NCCL, and download NVIDIA's CUDA compiler from PyPI into the cache for that",
    )
    parser.add_argument(
        "--replace",
        action="store_true",
        help="replace an installed Horovod that was built for something else",
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--dry-run", action="store_true", help="print the plan and install nothing")
    mode.add_argument(
        "--check", action="store_true", help="only run the self-test with the installed Horovod"
    )
    return parser


def main() -> int:
    """Runs the command with the arguments of the process, and returns its exit code."""
    options = build_parser().parse_args()
    with clean_exit("error"):
        try:
            if options.check:
                install.check()
            else:
                install.install(
                    mpi_wheel=options.mpi,
                    gpu=options.gpu,
                    nvcc_from_pypi=options.nvcc_from_pypi,
                    replace=options.replace,
                    dry_run=options.dry_run,
                )
        except BuildError as error:
            print(f"error: {error}", file=sys.stderr)
            return 1
    return 0
