"""Checks in under a minute that the hosts of a hostfile can train together, and says what to fix on which host.

    pushreduce check-cluster HOSTFILE

It queries every host over ssh for its versions, the files of this package, its GPUs, its clock and its free disk space.
The hosts that pass then run a short job together, which tests MPI, Horovod and one-sided windows, and measures latency
and bandwidth. Run it with the Python environment activated, on the machine and in the directory from which you start
training. The exit code is 2 if there is something to fix, and 0 otherwise.
"""

from __future__ import annotations

from pathlib import Path

from pushreduce.cli.entry import clean_exit
from pushreduce.research.cluster.check.findings import report_on_hosts
from pushreduce.settings.command_line import Parser
from pushreduce.settings.section import BAD_INPUT


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce check-cluster", description=__doc__)
    parser.add_argument(
        "hostfile", type=Path, metavar="HOSTFILE", help="The hosts, as for `pushreduce launch`."
    )
    return parser


def main() -> int:
    """Runs the command with the arguments of the process, and returns the exit code."""
    arguments = build_parser().parse_args()
    with clean_exit("check-cluster"):
        return 0 if report_on_hosts(arguments.hostfile) else BAD_INPUT
