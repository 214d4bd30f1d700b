"""A second `install-horovod` in the environment under test builds nothing and passes the self-test."""

from __future__ import annotations

import subprocess

import horovod.built_for
import pytest
from launch import ROOT


@pytest.mark.slow
def test_a_second_run_finds_horovod_installed_and_checks_it() -> None:
    operations = "--gpu" if "operations nccl" in horovod.built_for.KEY else "--cpu"
    command = [str(ROOT / "scripts" / "install_horovod.sh"), operations]
    result = subprocess.run(command, capture_output=True, text=True, timeout=150)
    assert result.returncode == 0, result.stderr
    assert "Horovod 0.28.1 is installed" in result.stdout
    assert "Horovod and mpi4py agree on 2 ranks" in result.stdout
    assert "will be built" not in result.stdout


@pytest.mark.slow
def test_check_only_runs_the_self_test() -> None:
    command = [str(ROOT / "scripts" / "install_horovod.sh"), "--check"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=150)
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith("Horovod and mpi4py agree on 2 ranks")
