"""The `pushreduce` program, which dispatches to the module of a command.

The module of a command is named after it and defines `main()` and `build_parser()`. It is imported only when it is
needed, so `pushreduce --help` answers at once.
"""

from __future__ import annotations

import argparse
import difflib
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from pushreduce.cli.entry import fail, run


class Command(NamedTuple):
    """An entry in the list of commands."""

    summary: str
    """The line that `pushreduce --help` shows."""


COMMANDS = {
    "run": Command("Run an unchanged script on several machines, through one encrypted port."),
    "train": Command("Train a model, in one process or under torchrun, mpirun or horovodrun."),
    "recipes": Command("List the ready-made settings files, or print one."),
    "compare": Command("Compare finished runs in a table and a plot."),
    "sweep": Command("Train a grid of options and seeds, and write a table and mean curves."),
    "simulate": Command("Train on a simulated cluster, in one process and in virtual time."),
    "plan": Command("Predict which algorithm reaches a good model first on a cluster."),
    "calibrate": Command("Measure a cluster, for use by `simulate` and `plan`."),
    "launch": Command("Start a program on the hosts of a hostfile."),
    "supervise": Command("Run a training job, and resume it after a failure."),
    "check-cluster": Command("Check that the hosts of a hostfile can train together."),
    "emulate": Command("Emulate several hosts with a slow network on this machine (needs root)."),
    "replay": Command("Check a traced run against the float64 oracle of its algorithm."),
    "self-test": Command(
        "Check every algorithm against its oracle on this machine's GPU, or under a launcher."
    ),
    "topology": Command("Show how fast a communication graph reaches consensus."),
    "prepare-text": Command("Tokenise text for training a language model."),
    "prepare-translation": Command("Tokenise parallel text for training a translation model."),
    "translate": Command("Translate text with a trained model."),
    "install-horovod": Command("Build and install Horovod for this environment."),
}
_NEED_LINUX = ("launch", "supervise", "check-cluster", "emulate", "install-horovod")


def main() -> None:
    """Runs the command that the arguments of the process name, and exits with its exit code."""
    run(_dispatch)


def parser_of(name: str) -> argparse.ArgumentParser:
    """Returns the argument parser of a command."""
    parser: argparse.ArgumentParser = _module_of(name).build_parser()
    return parser


def _dispatch() -> object:
    name, *arguments = sys.argv[1:] or ["--help"]
    if name in ("-h", "--help"):
        print(_overview())
        return 0
    if name == "--version":
        print(f"pushreduce {_version()}")
        return 0
    if name not in COMMANDS:
        similar = difflib.get_close_matches(name, COMMANDS, n=1)
        remedy = f"did you mean {similar[0]}?" if similar else "see `pushreduce --help`"
        fail(f"unknown command {name!r}: {remedy}")
    if sys.platform == "win32":
        fail("pushreduce does not run on Windows itself: install it under WSL2")
    if sys.platform != "linux" and name in _NEED_LINUX:
        fail(f"pushreduce {name} needs Linux: on this system, train with `pushreduce run`")
    if name == "train":
        from pushreduce.communication.runtime.health import shutdown

        # If an import fails on one rank, the other ranks must not be left waiting for it.
        shutdown.install_exception_hook(is_own_command=True)
    # The command sees only its own arguments. The first word is what a user types to run it again.
    program = "python -m pushreduce" if Path(sys.argv[0]).name == "__main__.py" else "pushreduce"
    sys.argv = [f"{program} {name}", *arguments]
    return _module_of(name).main()


def _module_of(name: str) -> ModuleType:
    return import_module(f"pushreduce.cli.{name.replace('-', '_')}")


def _overview() -> str:
    width = max(map(len, COMMANDS))
    commands = "\n".join(f"  {name:{width}}  {command.summary}" for name, command in COMMANDS.items())
    return (
        "usage: pushreduce [--help] [--version] COMMAND [OPTIONS]\n\n"
        "Trains one PyTorch model on several machines whose network is slower than their accelerators.\n\n"
        f"commands:\n{commands}\n\n"
        "Run `pushreduce COMMAND --help` for the options of a command."
    )


def _version() -> str:
    from importlib import metadata  # This import is slow, and no other path needs it.

    try:
        return metadata.version("pushreduce")
    except metadata.PackageNotFoundError:
        return "(not installed, so the version is unknown)"
