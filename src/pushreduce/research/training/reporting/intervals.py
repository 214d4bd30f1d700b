"""95 % confidence intervals for a mean over seeds, based on Student's t-distribution."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence


def half_width_95(values: Sequence[float]) -> float:
    """Returns the half-width of the 95 % confidence interval of the mean, or infinity for fewer than two values.

    The values are assumed to be independent and normally distributed. To compare two variants that use the same seeds,
    pass the difference for each seed, so that a seed's effect on both variants cancels.
    """
    if len(values) < 2:
        return math.inf
    from scipy.stats import t  # The import takes a second.

    return float(t.ppf(0.975, len(values) - 1)) * statistics.stdev(values) / math.sqrt(len(values))


def format_interval(values: Sequence[float], num_digits: int = 2) -> str:
    """Formats the mean and its 95 % confidence interval, such as "-0.44 [-0.56, -0.32]"."""
    mean = statistics.mean(values)
    half = half_width_95(values)
    shown, low, high = (f"{bound:.{num_digits}f}" for bound in (mean, mean - half, mean + half))
    return shown if math.isinf(half) else f"{shown} [{low}, {high}]"
