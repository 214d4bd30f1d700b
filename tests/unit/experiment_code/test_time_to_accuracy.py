"""experiments/time_to_accuracy: from curves and what iterations take to times, a table and a figure."""

from __future__ import annotations

import math
import sys
from pathlib import Path

import pytest

EXPERIMENT = Path(__file__).parents[3] / "experiments" / "time_to_accuracy"
sys.path[:0] = [str(EXPERIMENT), str(EXPERIMENT / "final")]
from accuracy_times import compare, draw, epochs_by_seed, epochs_to, table  # noqa: E402
from final_times import epochs_until_final  # noqa: E402


def test_an_accuracy_is_reached_between_two_evaluations() -> None:
    curve = [(0.1, 50.0), (0.2, 70.0), (0.3, 60.0), (0.4, 90.0)]
    assert epochs_to(70.0, curve) == pytest.approx(0.2)
    assert epochs_to(60.0, curve) == pytest.approx(0.15)  # the first time
    assert epochs_to(75.0, curve) == pytest.approx(0.35)
    assert epochs_to(30.0, curve) == pytest.approx(0.05)  # from 10 % on, by chance
    assert epochs_to(95.0, curve) == math.inf


def test_the_final_accuracy_is_that_of_the_same_seeds() -> None:
    baseline = {1: [0.0, 91.0], 0: [0.0, 81.0], 2: [0.0, 0.0]}
    epochs = epochs_until_final({0: [70.0, 95.0], 1: [80.0, 85.0]}, baseline, length_epochs=4.0, margin=1.0)
    assert epochs.value == pytest.approx(2 + 2 * (85 - 75) / (90 - 75))
    assert (epochs.low, epochs.high) == (pytest.approx(2.8), math.inf)  # seed 0 twice; seed 1 twice


def test_times_are_over_the_mean_of_sgd_ar(tmp_path: Path) -> None:
    epochs = {"SGD-AR": (1.0, 2.0), "quick": (1.5, 3.0), "LASGD(5)": (6.0, 6.0), "lost": (9.0, math.inf)}
    curves = [
        {"variant": system, "seed": str(seed), "epoch": str(epoch), "top1_percent": "80"}
        for system, of_seeds in epochs.items()
        for seed, epoch in enumerate(of_seeds)
    ]
    iterations = {"SGD-AR": (1.0, 1.0), "quick": (0.5, 1.0), "LASGD(5)": (0.5, 0.5), "untrained": (0.1, 0.1)}
    measured = [
        {"network": network, "system": system, "measure": measure, "median": str(value)}
        for i, network in enumerate(("1 Gbit/s", "10 Gbit/s"))
        for system, of_networks in {**iterations, "lost": (1.0, 1.0)}.items()
        for measure, value in (("iteration / SGD-AR's", of_networks[i]), ("iteration / compute", 99.0))
    ]
    times = compare(epochs_by_seed(curves), measured)
    _, _, *lines = table(times).splitlines()
    assert lines == [
        "| quick | 0.75 (0.50 … 1.00) | 1.50 (1.00 … 2.00) | 2.25 (1.50 … 3.00) | 2 |",
        "| SGD-AR | 1.00 (0.67 … 1.33) | 1.00 (0.67 … 1.33) | 1.50 (1.00 … 2.00) | 2 |",
        "| LASGD(5) | 2.00 (2.00 … 2.00) | - | 6.00 (6.00 … 6.00) | 2 |",
        "| lost | not reached | not reached | not reached | 2 |",
    ]
    draw(times, tmp_path / "times.png")
    assert (tmp_path / "times.png").stat().st_size > 10_000
