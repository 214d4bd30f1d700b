"""Tests the bookkeeping of the comparison of wall-clock times."""

import math

import pytest

from experiments.harness.peers import fragments_of
from experiments.slow_links.time_to_loss import plan
from experiments.slow_links.time_to_loss.plan import Setting
from experiments.slow_links.time_to_loss.report import tables_of
from experiments.slow_links.time_to_loss.tune import batches_to_target, best_of
from pushreduce.workloads.language.model import GPT, SIZES


@pytest.mark.parametrize(
    ("excesses", "expected"),
    [([2, 1, -1, -2], 50), ([2, 0, 1, -1], 40), ([2, 1], math.inf), ([2, math.nan], math.inf)],
)
def test_the_first_crossing_of_the_target_is_interpolated(excesses, expected):
    curve = [{"batches": 20 * (i + 1), "loss": plan.TARGET_LOSS + each} for i, each in enumerate(excesses)]
    assert batches_to_target(curve) == expected


def test_tuning_returns_to_the_rate_after_it_has_changed_the_setting():
    best_rates = {1: plan.FIRST_RATE / 2, 2: plan.FIRST_RATE * 2}

    def seconds_of(setting, _seconds_to_beat):
        return 100 / setting.accumulation + abs(math.log2(setting.rate / best_rates[setting.accumulation]))

    candidates = [Setting("ddp", "fp16", count) for count in best_rates]
    assert best_of(candidates, seconds_of) == Setting("ddp", "fp16", 2, best_rates[2])


def test_speed_ups_compare_runs_of_one_seed_and_a_missed_target_gets_none():
    def run(system, seed, seconds, excess=0.0):
        row = {"seed": seed, "seconds": seconds, "loss": plan.TARGET_LOSS + excess, "saved_loss": 4}
        return Setting(system)._asdict() | row | {"batches": 20, "link_bytes": 1e6, "evaluation_seconds": 0.1}

    runs = [run("alone", 1, 100), run("alone", 2, 300), run("pushreduce", 2, 100), run("pushreduce", 1, 50)]
    times, _ = tables_of([*runs, run("ddp", 1, 10), run("ddp", 2, 10, math.nan)])
    assert "| pushreduce, whitened | 75 (50 to 100) | 2.50 (2.00 to 3.00) |" in times
    assert "| DDP | missed in 1 of 2 runs |  |" in times


def test_the_fragments_of_torchft_hold_every_parameter_once_and_have_similar_sizes():
    model = GPT(SIZES[plan.MODEL], plan.VOCABULARY_SIZE, plan.CONTEXT_LENGTH)
    fragments = fragments_of(model, 4)
    assert [id(each) for fragment in fragments for each in fragment] == list(map(id, model.parameters()))
    sizes = [sum(each.numel() for each in fragment) for fragment in fragments]
    assert max(sizes) < 0.3 * sum(sizes)


def test_diloco_is_evaluated_just_after_its_outer_steps():
    assert all(plan.EVALUATION_BATCHES % each.period == 0 for each in plan.DILOCO.values())
