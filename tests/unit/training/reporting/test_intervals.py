"""Tests the 95 % confidence intervals of means over seeds."""

import math

import numpy as np
import pytest

from pushreduce.research.training.reporting.intervals import format_interval, half_width_95


@pytest.mark.parametrize("num_values", [2, 5, 30])
def test_an_interval_holds_the_truth_in_95_of_100_cases(num_values: int) -> None:
    samples = np.random.default_rng(num_values).normal(3.0, 2.0, size=(1000, num_values))
    held = [abs(values.mean() - 3.0) <= half_width_95(values.tolist()) for values in samples]
    # The standard deviation of Binomial(1000, 0.95) is 0.69 % of the trials.
    assert 0.95 - 4 * 0.0069 < np.mean(held) < 0.95 + 4 * 0.0069


def test_one_value_gives_an_infinite_interval() -> None:
    assert math.isinf(half_width_95([1.0]))
    assert format_interval([1.0]) == "1.00"


def test_equal_values_give_an_interval_of_zero_width() -> None:
    assert half_width_95([0.5, 0.5, 0.5]) == 0.0
    assert format_interval([0.5, 0.5, 0.5]) == "0.50 [0.50, 0.50]"
    assert format_interval([0.5, 0.5, 0.5], 1) == "0.5 [0.5, 0.5]"
