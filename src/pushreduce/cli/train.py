"""The command `pushreduce train`, which every rank of a training job runs.

The exit code is 0 if the run reached its end, and 2 on all ranks after bad input. After a signal, it is 128 plus the
signal's number, and a checkpoint has been saved. Any other failure gives a traceback and exit code 1.
"""

from __future__ import annotations

import sys

from pushreduce.communication.runtime import connection, shutdown
from pushreduce.settings.section import SettingsError, documented_option, leaves
from pushreduce.training.settings.command_line import build_parser, parse
from pushreduce.training.settings.run import Settings, run_settings

__all__ = ["build_parser", "main"]


def main(argv: list[str] | None = None) -> None:
    """Runs one rank with the arguments `argv`, which default to those of the process, and raises SystemExit."""
    settings, problem = run_settings(), ""
    try:
        settings = parse(sys.argv[1:] if argv is None else argv)
    except SettingsError as error:
        problem = str(error)
    communicator = connection.connect(
        problem, worker=settings.worker, settings=_by_option(settings), backend=settings.training.backend
    )
    # torch is imported only after the command line has been read, so that --help answers at once.
    from pushreduce.communication.interface.agreement import AgreedError
    from pushreduce.training.rank_setup import train_or_evaluate

    try:
        exit_code = train_or_evaluate(settings, communicator)
    except AgreedError as error:
        shutdown.exit_with_bad_input(str(error))
    shutdown.shut_down()
    sys.exit(exit_code)


def _by_option(settings: Settings) -> dict[str, str]:
    """Returns the values that the ranks compare at start-up, by option."""
    # Several algorithms share options such as --staleness, so the chosen algorithm's values come last and win.
    own = settings.of_algorithm
    values = [*leaves(settings), *(leaves(own) if own is not None else ())]
    return {documented_option(settings, name): str(value) for name, value in values}
