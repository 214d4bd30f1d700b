"""Checks the suite's measure, and that its stored results support what `streaming` tells its users."""

import math

import pytest

from experiments.slow_links.task_suite.plan import ALONE, DDP, FLEET, HERE, RULES, TASKS, WHITENED
from experiments.slow_links.task_suite.report import STREAMING_RULES, read_outcomes
from experiments.slow_links.task_suite.results import Comparison, mean_of, read_results
from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.research.training.settings.command_line import parse


def with_known_speed_up(task, speed_up):
    """The best rate falls with the length for one machine, and is four times the first for the workers."""

    def row_of(run):
        length = run.steps / TASKS[task].num_steps
        best, worth = (1 / length, length) if run.rule == ALONE else (4, speed_up)
        loss = 10 - math.log(worth) + math.log(run.rate / TASKS[task].first_rate / best) ** 2
        return {"loss": loss + run.seed, "rate": run.rate}

    return Comparison(task, [0, 1], row_of)


@pytest.mark.parametrize(("true", "reported"), [(0.1, 0.25), (0.7, 0.7), (2, 2), (3.3, 3.3), (20, 8)])
def test_one_machine_gets_the_best_rate_for_each_length(true, reported):
    comparison = with_known_speed_up("adamw", true)
    assert comparison.speed_up(mean_of(comparison.rows(DDP), "loss")) == pytest.approx(reported)


@pytest.mark.parametrize(("task", "rate"), [("adamw", 0.02), ("adamw-high", 0.06)])
def test_a_rule_gets_the_rate_of_ddp(task, rate):
    assert mean_of(with_known_speed_up(task, 3).rows("streaming-2.5"), "rate") == pytest.approx(rate)


def test_at_most_half_of_the_tasks_are_for_tuning():
    kinds = [task.is_for_tuning for task in TASKS.values() if not task.variant_of]
    assert 2 * sum(kinds) <= len(kinds)


@pytest.mark.slow
def test_every_rule_has_valid_options():
    for rule in RULES.values():
        assert parse(rule.options.split()).algorithm == rule.options.split()[1]


def test_every_stored_run_has_the_current_options_of_its_rule():
    of_streaming = [
        streaming(num_fragments * staleness, staleness, bits, False, outer="whitened").options
        for staleness in range(1, 9)
        for num_fragments in range(2, 24 // staleness + 1)
        for bits in (4, 2)
    ]
    for run, row in read_results(HERE).items():
        if run.rule == FLEET:
            assert row["options"] in [f"{each} --pace own" for each in of_streaming], run
        elif rule := RULES.get(run.rule):
            assert row["options"] in (of_streaming if rule.options == WHITENED else [rule.options]), run


def test_all_tasks_have_stored_results():
    outcomes = read_outcomes(HERE)
    for rule in STREAMING_RULES:
        assert all((task, rule) in outcomes for task in TASKS), f"run the suite for {rule}"
