"""Tests how experiments/time_to_accuracy computes the epochs to an accuracy from a curve."""

from __future__ import annotations

import math

import pytest

from experiments.time_to_accuracy.final.final_times import epochs_to, epochs_until_final


def test_an_accuracy_is_reached_between_two_evaluations() -> None:
    curve = [(0.1, 50.0), (0.2, 70.0), (0.3, 60.0), (0.4, 90.0)]
    assert epochs_to(70.0, curve) == pytest.approx(0.2)
    assert epochs_to(60.0, curve) == pytest.approx(0.15)  # the first time
    assert epochs_to(75.0, curve) == pytest.approx(0.35)
    assert epochs_to(30.0, curve) == pytest.approx(0.05)  # Curves start at chance level, 10 %.
    assert epochs_to(95.0, curve) == math.inf


def test_the_final_accuracy_is_that_of_the_same_seeds() -> None:
    baseline = {1: [0.0, 91.0], 0: [0.0, 81.0], 2: [0.0, 0.0]}
    epochs = epochs_until_final({0: [70.0, 95.0], 1: [80.0, 85.0]}, baseline, length_epochs=4.0, margin=1.0)
    assert epochs.value == pytest.approx(2 + 2 * (85 - 75) / (90 - 75))
    assert (epochs.low, epochs.high) == (pytest.approx(2.8), math.inf)  # seed 0 twice; seed 1 twice
