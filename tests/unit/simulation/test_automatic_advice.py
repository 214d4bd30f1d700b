"""Tests that the plan recommends only all-reduce SGD and the settings of `streaming`."""

from dataclasses import replace

import pytest

from pushreduce.algorithms.auto.candidates import ALL_REDUCE, streaming
from pushreduce.communication.simulated.cluster.machine import TYPICAL_MACHINES
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.research.simulation import planning
from pushreduce.research.simulation.plan_report import describe_choices

PARAMETER_BYTES = [10**7] * 10
FIRST = streaming(4, 1, 4, False)


def advice(monkeypatch, bits_per_parameter, counts=(2,), device="gpu"):
    monkeypatch.setattr(planning, "variants_of", lambda *_: [planning.baseline()])
    link = bits_per_parameter * sum(PARAMETER_BYTES) / 4
    model = ClusterModel(2, link, latency_seconds=1e-4, step_seconds=1.0, machine=TYPICAL_MACHINES[device])
    choices = {each: planning.recommended_candidate(model, PARAMETER_BYTES, each) for each in counts}
    predictions = [
        each
        for count, choice in choices.items()
        for each in planning.predict(
            model, PARAMETER_BYTES, count, seed=0, further=[planning.variant_of(choice)]
        )
    ]
    return list(describe_choices(choices, predictions))


def test_slower_links_get_lossier_settings(monkeypatch):
    (fast,), (slow,), (slower,) = (advice(monkeypatch, bits) for bits in (1000, 2.5, 0.25))
    assert fast.startswith("2 ranks: use PyTorch DDP or --algorithm allreduce")
    assert slow.startswith(f"2 ranks: use --algorithm streaming, or {FIRST.options}.")
    assert slower.startswith(f"2 ranks: use --algorithm streaming, or {streaming(9, 1, 2, False).options}.")
    assert "compare the loss" not in fast


def test_local_steps_come_with_a_warning(monkeypatch):
    (paragraph,) = advice(monkeypatch, 2.5, counts=(8, 16))
    assert paragraph.startswith("8 to 16 ranks: use --algorithm streaming")
    assert "so compare the loss of a short run." in paragraph


def test_the_outer_step_is_not_worth_a_small_gain_on_a_cpu(monkeypatch):
    assert "streaming" in advice(monkeypatch, 90.0)[0]
    assert "allreduce" in advice(monkeypatch, 90.0, device="cpu")[0]


def test_the_slowest_rank_sets_the_step_time_as_it_does_for_streaming():
    even = ClusterModel(2, 1e9, latency_seconds=1e-4, step_seconds=1.0)
    uneven = replace(even, rank_slowness=(1.0, 4.0))
    assert planning.recommended_candidate(even, PARAMETER_BYTES, 2) is FIRST
    assert planning.recommended_candidate(uneven, PARAMETER_BYTES, 2) is ALL_REDUCE


def test_a_choice_without_a_predicted_gain_comes_with_a_warning(monkeypatch):
    monkeypatch.setitem(TYPICAL_MACHINES, "slow", replace(TYPICAL_MACHINES["gpu"], flop_seconds=1e-9))
    monkeypatch.setattr(
        planning, "recommended_candidate", lambda *_: streaming(4, 1, 4, False, outer="whitened")
    )
    assert "predicts no gain" in advice(monkeypatch, 50.0, device="slow")[0]
    assert "predicts no gain" not in advice(monkeypatch, 50.0)[0]


@pytest.mark.parametrize("jitter", [0.0, 0.3])
def test_a_gain_from_uneven_steps_is_mentioned_although_auto_ignores_it(jitter, monkeypatch):
    monkeypatch.setattr(planning, "num_draws_of", lambda _: 2)
    monkeypatch.setattr(planning, "variants", lambda: [planning.baseline()])
    model, sizes = ClusterModel(8, 1e11, 1e-5, 0.3, step_jitter=jitter), [640_000] * 160
    further = [planning.variant_of(FIRST)]
    predictions = planning.predict(model, sizes, 8, seed=0, further=further)
    (advice,) = describe_choices({8: planning.recommended_candidate(model, sizes, 8)}, predictions)
    assert "use PyTorch DDP" in advice
    assert (FIRST.options in advice) == (jitter > 0)
