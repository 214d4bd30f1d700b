"""The resume command that a run prints repeats the way in which the run was started."""

from __future__ import annotations

import shlex
import sys
from types import SimpleNamespace

import pytest

from pushreduce.settings.command_line import program_command
from pushreduce.training.console import launcher_command


@pytest.mark.parametrize(
    ("argv0", "program", "launch"),
    [
        ("src/train.py", "python src/train.py", "pushreduce launch"),
        ("pushreduce train", "pushreduce train", "pushreduce launch"),
        ("python -m pushreduce train", "python -m pushreduce train", "python -m pushreduce launch"),
    ],
)
def test_the_training_command_names_the_launcher_and_the_program(monkeypatch, argv0, program, launch):
    monkeypatch.setattr(sys, "argv", [argv0, "--epochs", "3"])
    assert launcher_command(SimpleNamespace(size=1, local_size=1)) == program
    assert launcher_command(SimpleNamespace(size=4, local_size=4)) == f"mpirun -np 4 {program}"
    on_two_hosts = launcher_command(SimpleNamespace(size=4, local_size=2))
    assert on_two_hosts == f"{launch} -np 4 --hostfile FILE {program}"


@pytest.mark.parametrize(
    ("argv0", "words"),
    [
        ("scripts/simulate", ["python", "scripts/simulate"]),
        ("pushreduce simulate", ["pushreduce", "simulate"]),
        ("python -m pushreduce simulate", ["python", "-m", "pushreduce", "simulate"]),
        ("my pushreduce copy/src/train.py", ["python", "my pushreduce copy/src/train.py"]),
    ],
)
def test_a_shell_splits_the_program_into_the_right_words(monkeypatch, argv0, words):
    monkeypatch.setattr(sys, "argv", [argv0])
    assert shlex.split(program_command()) == words
