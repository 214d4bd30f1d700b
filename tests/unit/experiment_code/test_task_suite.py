"""Checks the suite's plan, and that its stored results support every setting that `auto` can choose."""

import statistics

import pytest

from experiments.task_suite.plan import BASELINE, HERE, RULES, TASKS, UNTRAINED, planned_runs
from experiments.task_suite.report import loss_reduction, paired_rows, read_results
from pushreduce.algorithms.auto.candidates import (
    CANDIDATES,
    MAX_VALIDATED_WORKERS,
    MIN_LOSS_REDUCTION,
    family_of,
)
from pushreduce.training.settings.command_line import parse


def settings_of(task, rule):
    words = f"{TASKS[task].options} {RULES[rule].options}".split()
    return parse(["--settings", str(HERE / "tasks" / TASKS[task].settings), *words])


@pytest.mark.slow
def test_every_run_has_valid_settings_and_the_learning_rate_of_its_task():
    for task, rule, seed in planned_runs():
        if seed == 0 and (settings := settings_of(task, rule)) and rule != UNTRAINED:
            assert settings.optimizer == settings_of(task, BASELINE).optimizer


def test_every_stored_run_has_the_current_options_of_its_rule():
    for (task, rule, seed), row in read_results().items():
        assert RULES[rule].has_made(row["options"], TASKS[task].num_workers), (task, rule, seed)


def test_the_loss_reduction_is_paired_by_seed():
    losses = {(UNTRAINED, 0): 7.0, (BASELINE, 0): 1.0, (BASELINE, 1): 3.0, ("ours", 1): 4.0, ("ours", 2): 4.0}
    results = {
        ("task", rule, seed): {"task": "task", "seed": str(seed), "validation_loss": str(loss)}
        for (rule, seed), loss in losses.items()
    }
    assert [loss_reduction(results, row) for row in paired_rows(results, "task", "ours")] == [0.75]


@pytest.mark.parametrize(
    "task",
    [name for name, task in TASKS.items() if task.num_workers <= MAX_VALIDATED_WORKERS and not task.only],
)
def test_every_candidate_has_passed_every_task_of_its_optimizer(task):
    results, optimizer = read_results(), settings_of(task, BASELINE).optimizer
    for candidate in CANDIDATES[family_of(optimizer.optimizer, optimizer.base_lr)]:
        rows = [
            row
            for rule in RULES
            for row in paired_rows(results, task, rule)
            if row["options"] == candidate.options
        ]
        assert rows, f"run the suite for {candidate.options}"
        assert statistics.mean(loss_reduction(results, row) for row in rows) >= MIN_LOSS_REDUCTION


@pytest.mark.parametrize("task", TASKS)
def test_whatever_auto_has_chosen_has_passed(task):
    results = read_results()
    for rule in (each for each in TASKS[task].only or RULES if each.startswith("auto")):
        shares = [loss_reduction(results, row) for row in paired_rows(results, task, rule)]
        assert len(shares) == len(TASKS[task].seeds), f"run the suite for {rule}"
        assert statistics.mean(shares) >= MIN_LOSS_REDUCTION


@pytest.mark.parametrize("task", TASKS)
def test_no_stored_result_is_below_the_share_that_users_are_told(task):
    results, optimizer = read_results(), settings_of(task, BASELINE).optimizer
    for candidate in CANDIDATES[family_of(optimizer.optimizer, optimizer.base_lr)]:
        rows = [row for rule in RULES for row in paired_rows(results, task, rule)]
        if shares := [loss_reduction(results, row) for row in rows if row["options"] == candidate.options]:
            assert statistics.mean(shares) >= candidate.loss_reduction
