"""Ranks of Transformers and Lightning divide each batch by their speeds. The checks are in `trainers/divided_*.py`."""

from __future__ import annotations

from pathlib import Path

import pytest
from launch import ROOT, launched, python, run_command
from test_examples import CHECKS, TIMEOUT_SECONDS, output_of, tiny_model

pytestmark = pytest.mark.timeout(TIMEOUT_SECONDS + 60)


@pytest.mark.slow
def test_the_ranks_of_a_trainer_divide_its_batches_by_their_speeds(tmp_path: Path):
    checks = (
        "one_machine ignored_divisor without_a_part skipped_steps equal_parts resumed_from_own_pace "
        "grouped_with_workers chats"
    )
    program = python(str(CHECKS / "divided_batches.py"), *checks.split())
    output = output_of(launched(2, program, "torchrun"), tmp_path, TINY_MODEL=tiny_model(tmp_path))
    assert "all checks passed" in output
    assert "equal parts of each batch, because the model or its loss makes collective calls" in output
    assert "because Preparing has its own _prepare_inputs" in output


@pytest.mark.slow
def test_a_trainer_with_divided_batches_runs_the_job_of_one_process(tmp_path: Path):
    program = str(CHECKS / "divided_as_one_process.py")
    model = tiny_model(tmp_path)
    output_of(python(program, "record"), tmp_path, TINY_MODEL=model)
    output = output_of(launched(2, python(program, "divide"), "torchrun"), tmp_path, TINY_MODEL=model)
    assert "all checks passed" in output
    assert "divide_batches" not in output
    assert 'pace="own"' not in output
    assert "all checks passed" in output_of(python(program, "resume_alone"), tmp_path)


@pytest.mark.slow
def test_the_ranks_of_lightning_divide_its_batches_by_their_speeds(tmp_path: Path):
    program = python(str(CHECKS / "divided_lightning.py"))
    assert "all checks passed" in output_of(launched(2, program, "torchrun"), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "remedy"),
    [
        ("one_rank_stops", "end training on all ranks at once"),
        ("late_call", "make the call outside the loss"),
    ],
)
def test_ranks_that_cannot_divide_a_batch_end_the_job_with_a_remedy(check: str, remedy: str, tmp_path: Path):
    program = python(str(CHECKS / "divided_batches.py"), check)
    finished = run_command(
        launched(2, program, "torchrun"), cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")}
    )
    assert finished.exit_code != 0
    assert remedy in finished.output
