"""Compares trainers on two ranks that divide each batch with the same scripts on one process."""

from __future__ import annotations

from pathlib import Path

import pytest
from launch import ROOT, launched, python, run_command

PROGRAMS = Path(__file__).parent / "trainers"
TIMEOUT_SECONDS = 300.0

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * TIMEOUT_SECONDS + 60)]


def output_of(command: list[str], folder: Path) -> str:
    variables = {"PYTHONPATH": str(ROOT / "src")}
    finished = run_command(command, cwd=folder, timeout_seconds=TIMEOUT_SECONDS, env=variables)
    assert finished.exit_code == 0, finished.output
    return finished.output


@pytest.mark.parametrize("name", ["prepared_lightning.py", "prepared_accelerate.py"])
def test_a_program_has_the_results_of_one_process(name: str, tmp_path: Path):
    program = python(str(PROGRAMS / name))
    assert "all checks passed" in output_of(launched(2, program, "torchrun"), tmp_path)


def test_a_forecast_has_the_batches_and_weights_of_one_process(tmp_path: Path):
    path = str(PROGRAMS / "forecasting_trainer.py")
    output_of(python(path, "alone"), tmp_path)
    assert "all checks passed" in output_of(launched(2, python(path), "torchrun"), tmp_path)
