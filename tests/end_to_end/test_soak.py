"""Runs the soak experiment for two minutes: eight supervised ranks under random faults."""

from __future__ import annotations

import sys

import pytest
from launch import ROOT, run_command


@pytest.mark.slow
@pytest.mark.timeout(1000)
def test_no_step_is_lost_or_taken_twice(tmp_path):
    soak = [sys.executable, "-m", "experiments.reliability.soak"]
    finished = run_command(
        [*soak, "--minutes", "2", "--folder", str(tmp_path / "soak")], cwd=ROOT, timeout_seconds=900
    )
    assert finished.exit_code == 0, finished.output
    assert "steps after the newest checkpoint" in finished.output, "no fault was injected"
    assert "no step is missing or repeated" in finished.output
