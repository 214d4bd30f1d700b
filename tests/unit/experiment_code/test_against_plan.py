"""Tests the comparison of experiments/real_size/against_plan.py with made-up measurements."""

from __future__ import annotations

from dataclasses import asdict

import pytest

from experiments.real_size.against_plan import CLUSTERS, compare, parameter_bytes_of, table, variant_of
from experiments.real_size.steps import SYSTEMS
from experiments.real_size.systems import PEERS
from pushreduce.communication.simulated.cluster.machine import Machine
from pushreduce.communication.simulated.cluster.model import ClusterModel

PLACE = {"hosts": 2, "rate_mbit": 1000, "delay_ms": 0}
STEP = {
    "model": "tiny",
    "system": "lasgd",
    "backend": "mpi",
    "alone_seconds": 2.0,
    "step_seconds": 2.0,
    "commit": "a",
}


def test_only_real_computation_loses_time_to_the_network() -> None:
    machine = Machine(network_seconds_per_byte=0.5 / sum(parameter_bytes_of("tiny")))
    model = ClusterModel(
        num_hosts=2, link_bits_per_second=1e9, latency_seconds=0.0, step_seconds=1.0, machine=machine
    )
    real = {**PLACE, **STEP, "algorithm": "lasgd", "hosts_per_core": 1}
    others = [
        real | {"algorithm": "", "system": "ddp"},
        real | {"delay_ms": 50},
        real | {"hosts_per_core": 2},
    ]
    stored = [{key: str(value) for key, value in row.items()} for row in (real, *others)]
    rows = list(compare([{**PLACE, "calibration": asdict(model), "steps": [STEP]}], stored))
    assert [(row["compute"], row["n"]) for row in rows] == [("real", 1), ("sleep", 1)]
    assert [row["relative_error"] for row in rows] == pytest.approx([0.25, 0.0], abs=1e-9)
    assert "**+25.0 %**" in table(rows)
    assert "in 1 of 2 cases" in table(rows)


def test_every_measured_system_has_a_variant() -> None:
    systems = {*SYSTEMS, *(system for *_, own in CLUSTERS.values() for system in own)} - PEERS.keys()
    for system in systems:
        assert variant_of(system).compression == (system.partition("+")[2] or "none")
