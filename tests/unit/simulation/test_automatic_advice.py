"""Tests that the plan recommends only all-reduce SGD and the validated settings."""

from dataclasses import replace

import pytest

from pushreduce.algorithms.auto.candidates import ALL_REDUCE, CANDIDATES
from pushreduce.communication.simulated.cluster.machine import TYPICAL_MACHINES
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.simulation import planning
from pushreduce.simulation.automatic_advice import advise, candidate_variants, suitable
from pushreduce.simulation.plan_report import describe_choices

PARAMETER_BYTES = [10**7] * 10


def advice(monkeypatch, family, bits_per_parameter, counts=(2,), device="gpu"):
    monkeypatch.setattr(planning, "variants_of", lambda *_: [planning.baseline()])
    link = bits_per_parameter * sum(PARAMETER_BYTES) / 4
    model = ClusterModel(2, link, latency_seconds=1e-4, step_seconds=1.0, machine=TYPICAL_MACHINES[device])
    choices = {each: planning.choice_of_auto(model, PARAMETER_BYTES, each, family) for each in counts}
    predictions = [
        each
        for count, choice in choices.items()
        for each in planning.predict(
            model, PARAMETER_BYTES, count, seed=0, further=[planning.variant_of(choice)]
        )
    ]
    return list(describe_choices(choices, predictions))


@pytest.mark.parametrize("family", CANDIDATES)
def test_slower_links_get_lossier_settings(monkeypatch, family):
    (fast,), (slow,), (slower,) = (advice(monkeypatch, family, bits) for bits in (1000, 2.5, 0.25))
    assert fast.startswith("2 ranks: use PyTorch DDP or --algorithm allreduce")
    assert slow.startswith(f"2 ranks: use --algorithm auto, or {CANDIDATES[family][0].options}.")
    assert slower.startswith(f"2 ranks: use --algorithm auto, or {CANDIDATES[family][-1].options}.")
    assert "more workers" not in slow


def test_more_workers_than_were_validated_come_with_a_warning(monkeypatch):
    (paragraph,) = advice(monkeypatch, "adam", 2.5, counts=(4, 8))
    assert paragraph.startswith("4 to 8 ranks: use --algorithm auto")
    assert "more workers may lose more." in paragraph


def test_muon_gets_another_algorithm_on_many_workers(monkeypatch):
    few, many = advice(monkeypatch, "muon", 5.0, counts=(2, 4, 8, 16))
    assert few.startswith("2 to 4 ranks: use --algorithm auto, or --algorithm lasgd ")
    assert "With up to 4 workers and IID data, it reached at least 95 %" in few
    assert many.startswith("8 to 16 ranks: use --algorithm auto, or --algorithm pipesgd ")
    assert "With up to 16 workers and IID data, it reached at least 87 %" in many


def test_the_outer_step_of_isoloco_is_not_worth_a_small_gain_on_a_cpu(monkeypatch):
    assert "auto" in advice(monkeypatch, "adam", 25.0)[0]
    assert "allreduce" in advice(monkeypatch, "adam", 25.0, device="cpu")[0]


def test_the_slowest_rank_sets_the_step_time_as_it_does_for_auto():
    even = ClusterModel(2, 1e9, latency_seconds=1e-4, step_seconds=1.0)
    uneven = replace(even, rank_slowness=(1.0, 4.0))
    assert planning.choice_of_auto(even, PARAMETER_BYTES, 2, "sgd") is CANDIDATES["sgd"][0]
    assert planning.choice_of_auto(uneven, PARAMETER_BYTES, 2, "sgd") is ALL_REDUCE


def test_a_choice_whose_arithmetic_outweighs_its_gain_comes_with_a_warning(monkeypatch):
    monkeypatch.setitem(TYPICAL_MACHINES, "slow", replace(TYPICAL_MACHINES["gpu"], operation_seconds=0.1))
    assert "predicts no gain" in advice(monkeypatch, "sgd", 50.0, device="slow")[0]
    assert "predicts no gain" not in advice(monkeypatch, "sgd", 50.0)[0]


@pytest.mark.parametrize("bits", [1000, 2.5])
def test_the_released_functions_give_the_same_advice_in_a_clear_case(monkeypatch, bits):
    expected, candidates = advice(monkeypatch, "muon", bits), candidate_variants("muon")
    link = bits * sum(PARAMETER_BYTES) / 4
    model = ClusterModel(2, link, latency_seconds=1e-4, step_seconds=1.0, machine=TYPICAL_MACHINES["gpu"])
    predictions = planning.predict(model, PARAMETER_BYTES, 2, seed=0, further=suitable(candidates, 2))
    assert advise(predictions, candidates) == expected


@pytest.mark.parametrize("jitter", [0.0, 0.3])
def test_a_gain_from_uneven_steps_is_mentioned_although_auto_ignores_it(jitter, monkeypatch):
    monkeypatch.setattr(planning, "num_draws_of", lambda _: 2)
    monkeypatch.setattr(planning, "variants", lambda: [planning.baseline()])
    model, sizes = ClusterModel(8, 1e11, 1e-5, 0.3, step_jitter=jitter), [640_000] * 160
    further = [planning.variant_of(each) for each in CANDIDATES["adam"]]
    predictions = planning.predict(model, sizes, 8, seed=0, further=further)
    (advice,) = describe_choices({8: planning.choice_of_auto(model, sizes, 8, "adam")}, predictions)
    assert "use PyTorch DDP" in advice
    assert (CANDIDATES["adam"][0].options in advice) == (jitter > 0)
