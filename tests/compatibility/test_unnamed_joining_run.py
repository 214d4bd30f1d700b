"""Tests that `--join` without `--run-dir` finds its run after an upgrade that has added settings.

7f06147 wrote the files of unnamed_joining_run/ for the command below.
"""

import shutil
from pathlib import Path

import pytest

from pushreduce.research.training.run_directory import RunDirectory, for_joining
from pushreduce.research.training.settings.command_line import Request

COMMAND = "--join localhost --algorithm auto"


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return shutil.copytree(Path(__file__).with_name("unnamed_joining_run"), Path("runs/earlier"))


def test_the_same_command_finds_the_run_before_and_after_it_has_resumed(run):
    settings = Request(COMMAND.split()).unresumed
    assert run.samefile(for_joining(settings))
    RunDirectory(run).save_settings(settings)
    assert run.samefile(for_joining(settings))


def test_another_command_gets_a_new_directory(run):
    assert not run.samefile(for_joining(Request(f"{COMMAND} --seed 5".split()).unresumed))
