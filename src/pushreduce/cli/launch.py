"""Starts a program on the hosts of a hostfile with this environment's mpirun, from either MPICH or Open MPI.

    pushreduce launch -np 4 pushreduce train                             uses this machine
    pushreduce launch --hostfile FILE pushreduce train --algorithm sgp   uses all slots of the hostfile
    pushreduce launch -np 6 --hostfile FILE --dry-run pushreduce train   only prints the mpirun command

It first tries to reach every host with ssh, and reports a wrong name, a closed port, a missing key or a missing
directory. This shell's environment variables are passed to all ranks. The Python environment must be activated.
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from pathlib import Path

from pushreduce.cli.entry import clean_exit, fail
from pushreduce.research.cluster.launch import (
    Launcher,
    has_terminal,
    mpirun_command,
    mpirun_is_open_mpi,
    number_of_ranks,
    reached_by_ssh,
    read_hosts,
    unreachable,
)
from pushreduce.settings.command_line import HOSTFILE_VARIABLE, Parser


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce launch", description=__doc__)
    parser.add_argument(
        "-np",
        "-n",
        type=int,
        dest="num_ranks",
        metavar="N",
        help="The number of ranks. The default is all slots.",
    )
    parser.add_argument(
        "--hostfile",
        type=Path,
        metavar="FILE",
        help="The hosts and their slots. The default is this machine.",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="Print the mpirun command instead of running it."
    )
    parser.add_argument(
        "program", nargs=argparse.REMAINDER, metavar="PROGRAM", help="The program and its arguments."
    )
    return parser


def main() -> None:
    """Starts the job, and exits with its exit code."""
    arguments = build_parser().parse_args()
    if not arguments.program:
        fail("no program to start; for example: pushreduce launch -np 4 pushreduce train")
    with clean_exit("error"):
        hosts = read_hosts(arguments.hostfile, arguments.num_ranks)
        num_ranks = number_of_ranks(hosts, arguments.num_ranks)
        is_open_mpi = mpirun_is_open_mpi()
        if arguments.hostfile is not None and not arguments.dry_run:
            os.environ.setdefault(HOSTFILE_VARIABLE, str(arguments.hostfile))  # A supervisor may have set it.
        command = mpirun_command(is_open_mpi, hosts, num_ranks, arguments.program)
    if arguments.dry_run:
        print(shlex.join(command))
        return
    advice = (
        f"run `pushreduce check-cluster {shlex.quote(str(arguments.hostfile))}` for a diagnosis of each host"
    )
    if problems := unreachable(hosts):
        fail("\nerror: ".join([*problems.values(), advice]))
    # The advice must come first, because ranks behind a firewall wait for each other without a message.
    if reached_by_ssh(hosts):
        print(f"if the ranks do not start, {advice}", file=sys.stderr, flush=True)
    sys.stdout.flush()
    if not is_open_mpi and not has_terminal():
        # MPICH's mpirun forwards all signals but SIGHUP and waits for the ranks, so it can replace this process.
        os.execvp(command[0], command)
    sys.exit(Launcher(is_open_mpi=is_open_mpi).run(command))
