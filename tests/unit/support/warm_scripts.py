"""Writes executable files that start warm, for commands that a shell or the product itself starts by their path."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

from experiments.harness.jobs import python


def warm_launcher(name: str, folder: Path) -> str:
    """Returns the path of a script that starts horovodrun or torchrun warm. Both of them import torch."""
    return _write(folder / name, str(Path(sys.executable).with_name(name)))


def warm_interpreter(folder: Path) -> str:
    """Returns the path of a script that can stand in for `sys.executable`."""
    return _write(folder / "warm-python")


def warm_interpreter_for_torchrun(folder: Path) -> str:
    """Returns a value for PYTHON_EXEC, with which torchrun starts its ranks warm."""
    # torchrun puts -u first, and any option of the interpreter would make the start cold.
    return _write(folder / "warm-rank", first_line="shift; export PYTHONUNBUFFERED=1")


def _write(script: Path, *program: str, first_line: str = "") -> str:
    command = shlex.join(python(*program, relays_signals=True))
    script.write_text(f'#!/bin/sh\n{first_line}\nexec {command} "$@"\n')
    script.chmod(0o755)
    return str(script)
