"""Mistakes in a script with a sharded model end the job, and leave no rank waiting."""

from __future__ import annotations

import pytest
from launch import run_command
from sharded_jobs import (
    ENVIRONMENT,
    SCENARIOS,
    command_on,
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        "one_rank_evaluates_alone",
        "one_rank_evaluates_before_a_barrier",
        "one_rank_evaluates_at_the_end",
        "one_rank_has_another_batch",
        "one_rank_skips_a_backward_pass",
    ],
)
def test_unequal_numbers_of_passes_end_the_job_with_one_line(scenario, tmp_path):
    done = run_command(command_on("2,1", SCENARIOS, scenario), cwd=tmp_path, env=ENVIRONMENT)
    assert done.exit_code != 0
    assert done.error_lines
    assert all("starts a forward pass" in line for line in done.error_lines), done.output


@pytest.mark.slow
def test_a_bad_gradient_on_one_shard_ends_the_job(tmp_path):
    command = command_on("2,1", SCENARIOS, "a_bad_gradient_on_one_shard_is_an_error_before_it_is_sent")
    done = run_command(command, cwd=tmp_path, env=ENVIRONMENT)
    assert done.exit_code != 0
    assert "the gradient at step 1 is not finite on rank 0" in done.output


@pytest.mark.slow
def test_a_rank_that_gathers_the_weights_alone_gives_up_at_the_time_limit(tmp_path):
    environment = ENVIRONMENT | {"PUSHREDUCE_TIME_LIMIT_SECONDS": "20"}
    done = run_command(command_on("2", SCENARIOS, "one_rank_gathers_alone"), cwd=tmp_path, env=environment)
    assert done.exit_code != 0
    assert "Timed out waiting 20000ms" in done.output
