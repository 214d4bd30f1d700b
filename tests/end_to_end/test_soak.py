"""experiments/reliability/soak.py for two minutes: eight ranks under the supervisor, in random faults."""

from __future__ import annotations

import sys

import pytest
from launch import ROOT, run_command


@pytest.mark.timeout(1000)
def test_no_step_is_lost_or_taken_twice(tmp_path):
    soak = [sys.executable, str(ROOT / "experiments" / "reliability" / "soak.py")]
    finished = run_command([*soak, "--minutes", "2", "--folder", "soak"], cwd=tmp_path, timeout_seconds=900)
    assert finished.exit_code == 0, finished.output
    assert "steps after the newest checkpoint" in finished.output, "no fault has come"
    assert "no step of any rank is missing or twice" in finished.output
