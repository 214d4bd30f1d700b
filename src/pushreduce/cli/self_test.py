"""Checks every algorithm and its main variants against its float64 oracle, on this machine's GPU or CPU.

    pushreduce self-test                    simulates four ranks on one device, and needs neither MPI nor Horovod
    mpirun -np 2 pushreduce self-test       uses real ranks with one device each, which tests the backend too

Without a launcher, it also trains a DDP script and a Trainer under `pushreduce run`, and checks and times streaming's
settings, offloading, torch.compile, FSDP2 and join.
The command runs under horovodrun and torchrun too. It prints one line for each check, and a summary for a bug report.
The exit code is 0 if no check fails, 1 if one does, and 2 if an option is wrong or the device is missing.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from pushreduce.cli.entry import clean_exit, fail
from pushreduce.communication.runtime import connection
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import this_launch
from pushreduce.settings.command_line import Parser
from pushreduce.settings.section import SettingsError


def build_parser() -> Parser:
    """Returns the argument parser of the command."""
    parser = Parser("pushreduce self-test", description=__doc__)
    parser.add_argument(
        "--device",
        choices=("auto", "cpu", "cuda"),
        default="auto",
        help="The device to check. auto uses GPUs if every rank has one of its own. (default: %(default)s)",
    )
    parser.add_argument(
        "--backend",
        choices=("auto", "mpi", "torch"),
        default="auto",
        help="The backend to check on two or more ranks, as for `pushreduce train`. (default: %(default)s)",
    )
    parser.add_argument(
        "--only",
        choices=("algorithms", "features"),
        help="Check only the algorithms, or only the features, which include `run`. (default: both)",
    )
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Runs the command with `argv`, which defaults to the arguments of the process, and returns the exit code."""
    # NVIDIA's libraries read this variable at start-up. It overrides torch's settings.
    os.environ["NVIDIA_TF32_OVERRIDE"] = "0"
    return _on_ranks(argv) if this_launch().num_ranks > 1 else _alone(argv)


def _alone(argv: Sequence[str] | None) -> int:
    arguments = build_parser().parse_args(argv)
    if arguments.backend != "auto":
        fail("--backend has no effect on one rank: remove it, or start two or more ranks with a launcher")
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # More threads only slow such a small model down.
    # These import torch, which takes seconds that --help should not wait for.
    from pushreduce.communication.interface.agreement import AgreedError
    from pushreduce.self_test.checks import all_checks
    from pushreduce.self_test.features import FEATURES
    from pushreduce.self_test.report import check_alone
    from pushreduce.self_test.scripts import SCRIPTS

    checks = [] if arguments.only == "features" else all_checks()
    features = [] if arguments.only == "algorithms" else FEATURES
    scripts = [] if arguments.only == "algorithms" else SCRIPTS
    with clean_exit("pushreduce self-test"):
        try:
            return 0 if check_alone(checks, arguments.device, features, scripts) else 1
        except AgreedError as error:
            fail(str(error))


def _on_ranks(argv: Sequence[str] | None) -> int:
    arguments = build_parser().parse_or_raise([])
    problem = ""
    try:
        arguments = build_parser().parse_or_raise(argv)
    except SettingsError as error:
        problem = str(error)
    if arguments.only == "features":
        problem = "the features start their own ranks: run --only features without a launcher"
    communicator = connection.connect(
        problem, worker="host", settings={"--device": arguments.device}, backend=arguments.backend
    )
    from pushreduce.communication.interface.agreement import AgreedError
    from pushreduce.self_test.checks import all_checks
    from pushreduce.self_test.report import check_on_ranks

    try:
        has_passed = check_on_ranks(all_checks(), arguments.device, communicator)
    except AgreedError as error:
        shutdown.exit_with_bad_input(str(error))
    shutdown.shut_down()
    return 0 if has_passed else 1
