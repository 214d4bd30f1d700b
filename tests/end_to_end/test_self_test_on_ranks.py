"""`pushreduce self-test` as a user runs it on real ranks."""

from __future__ import annotations

from pathlib import Path

import pytest
from launch import launched, python, run_command
from test_self_test_command import MAIN

from pushreduce.self_test.checks import all_checks

ALL_PASSED = f"result:   {len(all_checks())} passed, 0 failed, 0 skipped"


@pytest.mark.slow
def test_all_checks_pass_on_real_ranks(tmp_path: Path) -> None:
    (script := tmp_path / "main.py").write_text(MAIN.format(""))
    finished = run_command(launched(2, python(str(script), "self-test")), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert finished.output.count(ALL_PASSED) == 1
    assert "mpi, 2 ranks on 1 host (horovod: " in finished.output


@pytest.mark.slow
def test_under_torchrun_the_algorithms_with_locks_are_skipped(tmp_path: Path) -> None:
    shorten = (
        "from pushreduce.self_test import checks\n"
        "some = [each for each in checks.all_checks() if each.title in ('sgp', 'adpsgd', 'lasgd --worker host')]\n"
        "checks.all_checks = lambda: some"
    )
    (script := tmp_path / "main.py").write_text(MAIN.format(shorten))
    command = launched(2, python(str(script), "self-test"), "torchrun")
    finished = run_command(command, cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert "result:   3 passed, 0 failed, 2 skipped" in finished.output
    assert "backend:  torch, 2 ranks" in finished.output
