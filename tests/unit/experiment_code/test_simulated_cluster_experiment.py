"""Tests the comparison of experiments/speed/simulator by passing it simulated times as measurements."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from experiments.speed import pieces
from experiments.speed.simulator.against_emulated import (
    PARAMETER_BYTES,
    SYSTEMS,
    compare,
    table,
    with_links,
)
from pushreduce import algorithms
from pushreduce.communication.simulated.cluster.model import ClusterModel

MODEL = ClusterModel(num_hosts=4, link_bits_per_second=5e7, latency_seconds=1e-4, step_seconds=0.58)


def measured_block(system: str, delay_ms: float = 0.0) -> dict:
    compute = 0.58 * np.random.default_rng(1).lognormal(0.0, 0.1, (20, 4))
    ends = (
        1e3 * SYSTEMS[system](MODEL, PARAMETER_BYTES, compute).end_seconds + delay_ms * np.arange(20)[:, None]
    )
    return {
        "system": system,
        "num_hosts": 4,
        "round": 0,
        "lead_in": 3,
        "stretch": 2.0,
        "rate_mbit": 100.0,
        "compute_ms": (1e3 * compute.T).tolist(),
        "ended_ms": (100.0 + ends.T).tolist(),  # The clock's origin is arbitrary.
        "cpu_ms": [0.0] * 4,
        "load_average": 0.0,
        "commit": "abc",
    }


@pytest.mark.parametrize("system", SYSTEMS)
def test_a_simulated_timeline_matches_itself(system):
    (row,) = compare([{"machine": {}}, measured_block(system)], {(4, ""): MODEL})
    assert row["measured_ms"] == pytest.approx(row["simulated_ms"], rel=1e-9)
    assert row["measured_ms"] > 280  # The time stretch is divided out.
    assert (row["num_hosts"], row["system"], row["n"]) == (4, system, 1)
    assert "| 1.000 [1.000, 1.000] |" in table([row])


def test_every_system_uses_its_own_cost_model():
    assert {*pieces.OURS, pieces.NO_JITTER, pieces.INTENSIVE} < set(SYSTEMS)
    cost_models = [spec.cost_model for spec in algorithms.specs().values() if spec.cost_model]
    assert all(
        {each.name for each in algorithms.load(cost_model)} & set(SYSTEMS) for cost_model in cost_models
    )
    assert sum(PARAMETER_BYTES) == 4 * pieces.NUM_PARAMETERS
    # a message takes 168 ms, an average 252
    compute = 0.2 * np.random.default_rng(2).lognormal(0.0, 0.3, (60, 4))
    seconds = {name: SYSTEMS[name](MODEL, PARAMETER_BYTES, compute).end_seconds.max() for name in SYSTEMS}
    assert seconds["SGD-AR, no overlap"] > seconds["SGD-AR"] > seconds["LASGD(1)"] > seconds["LASGD(5)"]
    assert seconds["SGP"] > seconds["OSGP(1)"] > compute.sum(axis=0).mean()
    at_once = SYSTEMS[pieces.NO_JITTER](MODEL, PARAMETER_BYTES, np.full((10, 4), 0.58)).end_seconds.max()
    message_seconds = 8 * 4 * pieces.NUM_PARAMETERS / 5e7
    assert at_once == pytest.approx(10 * (0.58 + message_seconds), rel=2e-3)


def test_a_calibration_of_other_links_is_refused():
    with pytest.raises(ValueError, match=r"has links of 100 Mbit/s, the blocks have 100 stretched by 2"):
        list(compare([measured_block("SGP")], {(4, ""): replace(MODEL, link_bits_per_second=1e8)}))


def test_a_calibration_holds_for_other_links():
    model = replace(MODEL, num_hosts=8)
    half = pieces.RATE_MBIT / pieces.PIECES[8].stretch / 2
    assert with_links(half, model) == replace(model, link_bits_per_second=MODEL.link_bits_per_second / 2)


def test_a_slower_measurement_lowers_the_ratio():
    (row,) = compare([measured_block("SGP", delay_ms=100.0)], {(4, ""): MODEL})
    assert row["median"] < 0.95


def test_unknown_systems_and_uncalibrated_clusters_are_skipped():
    foreign = {**measured_block("SGP"), "system": "DDP"}
    assert not list(compare([foreign, {**foreign, "system": pieces.ALL_REDUCE}], {(4, ""): MODEL}))
    assert not list(compare([measured_block("SGP")], {(8, ""): MODEL}))
