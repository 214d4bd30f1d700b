"""Runs a training job. After a failure, it resumes the job from its newest checkpoint on the hosts that answer.

    pushreduce supervise -- mpirun -np 4 pushreduce train --run-dir runs/long --epochs 90
    pushreduce supervise --max-restarts 20 -- pushreduce launch --hostfile FILE pushreduce train --run-dir runs/long

The job must be started by horovodrun, mpirun or `pushreduce launch`, and must have --run-dir. If hosts are lost and the
others have no spare slots, the run resumes from the consensus model with fewer ranks. Hosts that are back by the next
restart are used again.

The job is not restarted if it has finished, if it exits with code 2 (a mistake in its input), or if the last restart
produced no new checkpoint. A signal to this command is forwarded to all ranks, which save a checkpoint and exit.
"""

from __future__ import annotations

from pushreduce.cli.entry import fail
from pushreduce.research.cluster.launch import Launcher, mpirun_is_open_mpi
from pushreduce.research.cluster.supervisor import JobCommand, run_supervised
from pushreduce.settings.command_line import Parser


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce supervise", description=__doc__)
    parser.add_argument(
        "--max-restarts",
        type=int,
        default=10,
        metavar="N",
        help="The largest number of restarts. (default: %(default)s)",
    )
    parser.add_argument(
        "command", nargs="+", metavar="COMMAND", help="The command that starts the job, after `--`."
    )
    return parser


def main() -> int:
    """Supervises the job, and returns the exit code of its last attempt."""
    arguments = build_parser().parse_args()
    try:
        command = JobCommand(arguments.command)
        launcher = Launcher(is_open_mpi=mpirun_is_open_mpi())
    except ValueError as error:
        fail(str(error))
    return run_supervised(command, launcher, arguments.max_restarts)
