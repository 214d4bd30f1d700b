"""The command `pushreduce train`, which every rank of a training job runs.

The exit code is 0 if the run reached its end, and 2 on all ranks after bad input. After a signal, it is 128 plus the
signal's number, and a checkpoint has been saved. Any other failure gives a traceback and exit code 1.
"""

from __future__ import annotations

import os
import socket
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from pushreduce import workloads
from pushreduce.cli.entry import importing
from pushreduce.communication.encrypted import addresses
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime import agent, connection, consistency, host_facts
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import SIZE_OF_TORCHRUN, has_agent, is_torchrun, this_launch
from pushreduce.research.training.settings.command_line import HOLDS_A_RUN, Request, build_parser, own_files
from pushreduce.research.training.settings.run import Settings, run_settings
from pushreduce.settings.error_text import in_one_line
from pushreduce.settings.section import SettingsError, leaves, option, shared_names

if TYPE_CHECKING:  # This import needs torch.
    from pushreduce.communication.interface.communicator import Communicator

__all__ = ["build_parser", "main"]


def main(argv: list[str] | None = None) -> None:
    """Runs one rank with the arguments `argv`, which default to those of the process, and raises SystemExit."""
    settings = run_settings()
    problem = ""
    compared = {}
    try:
        request = Request(sys.argv[1:] if argv is None else argv)
        settings = request.unresumed
        compared = _to_compare(request)
        # The run may be on other hosts only. It is enough if one rank knows that hosts are its workers.
        saved = request.read_saved_run()
        needs_hosts = settings.chooses_settings or settings.training.fsdp
        if needs_hosts or (saved is not None and saved.load().worker == "host"):
            settings = replace(settings, worker="host")
        if settings.join is not None:  # This saves the user the wait for the model and the data.
            addresses.parse_hosts(settings.join)
            addresses.read_secret()
            addresses.given_port()
        # A run to resume has paths of its own, which another host may know.
        if not request.may_resume or (saved is None and this_launch().num_ranks == 1 and not has_agent()):
            _check_paths(request.settings(None))
        _say_started()
    except (SettingsError, UsageError) as error:
        problem = str(error)
    if has_agent():
        agent.client().resumption = "on demand"
    with importing():
        communicator = connection.connect(
            problem, worker=settings.worker, settings=compared, backend=settings.training.backend
        )
        # torch is imported only after the command line has been read, so that --help answers at once.
        from pushreduce.communication.interface.agreement import AgreedError
        from pushreduce.research.training.rank_setup import train_or_evaluate

    try:
        exit_code = train_or_evaluate(_agree_on_settings(request, communicator), communicator)
    except AgreedError as error:
        shutdown.exit_with_bad_input(str(error))
    shutdown.shut_down()
    sys.exit(exit_code)


def _check_paths(settings: Settings) -> None:
    """Raises UsageError for the wrong paths that can be found without the slow imports."""
    launch = this_launch()
    run_dir = settings.run_dir
    try:
        if settings.evaluate is not None and not os.path.exists(settings.evaluate):
            raise ValueError(f"{settings.evaluate} cannot be read (no such file): pass the model.pt of a run")
        workloads.spec(settings.data.dataset).check_paths(settings.data, settings.of_workload)
        # If torchrun has restarted the job, the run is its own.
        if (
            run_dir
            and not (settings.dry_run or is_torchrun() or has_agent())
            and os.path.isfile(os.path.join(run_dir, "settings.yaml"))
        ):
            raise ValueError(HOLDS_A_RUN.format(os.path.abspath(run_dir)))
    except (ValueError, OSError) as error:
        host = f"on {socket.gethostname()}, " if launch.num_local_ranks < launch.num_ranks else ""
        raise UsageError(host + in_one_line(error)) from error


def _say_started() -> None:
    """Prints one line on each terminal, because the imports and the data can take a minute."""
    launch = this_launch()
    has_own_terminal = launch.variable == SIZE_OF_TORCHRUN and os.environ.get("LOCAL_RANK", "0") == "0"
    if launch.rank == 0 or has_own_terminal:
        ranks = f" on {launch.num_ranks} ranks" if launch.num_ranks > 1 else ""
        elsewhere = ". The terminal of rank 0 shows the progress" if launch.rank > 0 else ""
        shutdown.say(f"starting{ranks}: loading PyTorch, the data and the model{elsewhere}")


def _agree_on_settings(request: Request, communicator: Communicator) -> Settings:
    """Returns the job's settings, which those of a run on any host may complete. It is collective.

    Raises:
        AgreedError: on all ranks, if the settings are wrong or differ between the ranks.
    """
    from pushreduce.communication.interface.agreement import AgreedError, agree_with_root, build_on_all
    from pushreduce.research.training.launchers import torchrun_job
    from pushreduce.research.training.replication.saved_run import find_saved_run
    from pushreduce.research.training.run_directory import for_joining

    if request.unresumed.join is not None and request.run_dir is None and request.unresumed.evaluate is None:
        run_dir = agree_with_root(communicator, lambda: for_joining(request.unresumed))
        request.use_run_dir(run_dir)
    saved = find_saved_run(communicator, request, torchrun_job())
    settings = build_on_all(communicator, lambda: request.settings(saved))
    if saved is None:
        return settings
    own = {"settings": _by_option(settings)}
    if len(set(communicator.allgather(consistency.fingerprint(own)))) > 1:
        hosts, facts = zip(*communicator.allgather((socket.gethostname(), own)), strict=True)
        if found := consistency.mismatches(facts, hosts):
            raise AgreedError(found[0].text)
    if request.unresumed.trace and communicator.rank == 0:
        shutdown.say("warning: a trace cannot be resumed, so the rest of this run is not traced")
    return settings


def _to_compare(request: Request) -> dict[str, str]:
    """Returns the values that the ranks compare before they look for a run to resume, by option."""
    values = {} if request.must_resume else _by_option(request.unresumed)
    for flag, file in own_files(request.unresumed).items():
        values[f"the checksum of the file of {flag}"] = host_facts.digest(Path(file).read_bytes())
    is_automatic = request.may_resume and not request.must_resume
    return {**values, "--resume": str(request.must_resume), "--auto-resume": str(is_automatic)}


def _by_option(settings: Settings) -> dict[str, str]:
    """Returns the values that the ranks compare at start-up, by option."""
    # Several algorithms share options such as --staleness, so the chosen algorithm's values come last and win.
    own = settings.of_algorithm
    values = [*leaves(settings), *(leaves(own) if own is not None else ())]
    # Each host has its own paths. The ranks only have to agree on whether these two are given.
    values += [(name, getattr(settings, name) and "given") for name in ("run_dir", "evaluate")]
    shared = shared_names(settings)
    return {option(shared.get(name, name)): str(value) for name, value in values if name != "data_dir"}
