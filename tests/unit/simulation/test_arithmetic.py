"""Tests the time that the planner charges for arithmetic and compression against values that were derived by hand."""

from __future__ import annotations

from dataclasses import astuple, replace

import numpy as np
import pytest

from pushreduce.communication.simulated.cluster.machine import Machine
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.work import Work
from pushreduce.compression.cost_model import encoding_of
from pushreduce.compression.formats import format_named
from pushreduce.research.simulation.planning import simulate_variant, variants

SIZES = [4_000_000]
MODEL = ClusterModel(num_hosts=8, link_bits_per_second=32e6, latency_seconds=0.0, step_seconds=1.0)
"""Sending the model takes a second."""
BY_NAME = {each.name: each for each in variants()}


def with_machine(**seconds_per_model: float) -> ClusterModel:
    figures = {f"{name}_seconds_per_byte": seconds / SIZES[0] for name, seconds in seconds_per_model.items()}
    return replace(MODEL, machine=Machine(background_share=1.0, **figures))


def iteration_seconds(variant, model: ClusterModel, step_seconds: float) -> float:
    return simulate_variant(variant, model, SIZES, np.full((28, 2), step_seconds))[0]


def test_passes_products_and_operations_add_up() -> None:
    model = with_machine(memory=0.01, product=0.1)
    model = replace(model, machine=replace(model.machine, operation_seconds=0.001))
    # A product of rank 4 is no faster than one of rank 8, and one of rank 16 takes twice as long.
    work = Work(passes=5, product_ranks=(4, 16), operations_per_parameter=3, min_steps=2, max_steps=2)
    assert astuple(work.charge(model, [2_000_000] * 2, 2, 1.0)) == pytest.approx(
        (0.0, (0.05 + 0.3 + 0.006) / 2)
    )


@pytest.mark.parametrize(
    ("overlap", "step_seconds", "lost_seconds"),
    # While it sends, a rank loses a fifth of the time, so it needs 0.5 s to compute for 0.4 s.
    [(0.0, 2.0, 0.0), (1.0, 2.0, 0.2), (1.0, 0.4, 0.1), (0.2, 2.0, 0.1)],
)
def test_sending_delays_only_the_computation_that_it_overlaps_with(
    overlap, step_seconds, lost_seconds
) -> None:
    charge = Work(overlap=overlap).charge(with_machine(network=0.2), SIZES, 2, step_seconds)
    assert astuple(charge) == pytest.approx((lost_seconds, 0.0))


@pytest.mark.parametrize(
    ("name", "step_seconds", "expected"),
    [
        ("LASGD(1)", 2.0, 2.0 + 0.08),
        ("LASGD(1)", 0.5, 1.0 + 0.08),  # The link is idle during its eight passes.
        ("LASGD(5)", 0.3, 0.3 + 0.08 / 4),
        ("Pipe-SGD(1)", 2.0, 2.0 + 0.05),
        ("Pipe-SGD(1)", 0.5, 1.0),  # The transfer hides its five passes.
        ("SGD-AR, no overlap", 2.0, 2.0 + 1.0 + 0.02),
    ],
)
def test_iterations_include_the_passes_over_memory(name: str, step_seconds: float, expected: float) -> None:
    assert iteration_seconds(BY_NAME[name], with_machine(memory=0.01), step_seconds) == pytest.approx(
        expected, rel=1e-4
    )


@pytest.mark.parametrize("name", ["float16", "8bit", "2bit:hadamard", "1bit", "topk:0.03"])
def test_an_encoding_has_the_size_of_its_format(name: str) -> None:
    assert encoding_of(name, SIZES).share == pytest.approx(
        format_named(name).num_bytes(1 << 20) / (4 << 20), rel=0.02
    )


@pytest.mark.parametrize(("num_hosts", "dense", "sparse"), [(2, 1.0, 1), (4, 1.5, 3), (8, 1.75, 7)])
def test_only_the_traffic_of_top_k_grows_with_the_hosts(num_hosts: int, dense: float, sparse: int) -> None:
    far = replace(MODEL, latency_seconds=0.025)
    half, top_k = (encoding_of(name, SIZES) for name in ("bfloat16", "topk:0.25"))
    assert half.average_seconds(far, SIZES[0], num_hosts) == pytest.approx(dense * 0.5 + 0.05)
    assert top_k.average_seconds(far, SIZES[0], num_hosts) == pytest.approx(sparse * top_k.share + 0.025)


def test_slow_coding_limits_an_average_and_takes_its_time_from_the_computation() -> None:
    model = with_machine(half_precision=1.2)  # With two ranks, decoding the other's part adds a sixth.
    assert encoding_of("float16", SIZES).average_seconds(model, SIZES[0], 2) == pytest.approx(1.4)
    variant = BY_NAME["LASGD(1)"].compressed("float16")
    assert iteration_seconds(variant, model, 2.0) == pytest.approx(2.0 + 1.4)
    spare_core = replace(model, machine=replace(model.machine, background_share=0.0))
    assert iteration_seconds(variant, spare_core, 2.0) == pytest.approx(2.0)


def test_every_variant_counts_some_arithmetic() -> None:
    assert all(each.work.passes > 0 for each in variants())
