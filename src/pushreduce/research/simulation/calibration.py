"""Fits the parameters of a `ClusterModel`, and their uncertainties, to measured times.

The fit is one non-negative least-squares problem over all measurements, with errors taken relative to each time. The
measurements come from `measurement.py` and the predicted times from the cluster model. Those times are linear in every
fitted parameter, with the link rate expressed as seconds per bit.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Literal

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import nnls

from pushreduce.communication.simulated.cluster.model import HALF_WIDTH_95, ClusterModel, Uncertainty

Kind = Literal["message", "sum", "average", "put", "puts at once", "in-host sum"]
"""The operations that are timed.

- "message" is a one-way MPI message between two hosts.
- "sum" is an all-reduce of a few bytes in plain MPI.
- "average" is the communicator's all-reduce, timed from the moment at which the last rank enters it.
- "put" is a mailbox message, timed from sending until the receiver sees it.
- "puts at once" is the same while every host sends a message.
- "in-host sum" is a sum over the ranks of one host.
"""

_MODEL_ERROR = 0.02
"""A relative standard deviation added to every time, so that the least noisy measurements do not dominate the fit."""
_LARGE_BYTES, _MOST_MODEL_ERROR = 1 << 20, 0.16
"""From this size on, a time counts less the further it is below the largest size, down to this model error."""
_LARGEST_UNCERTAINTY = 9.9  # This caps the relative uncertainty, which is huge for values near 0.
_INSTANT_LINK_BITS_PER_SECOND = 1e30
_NUM_SUMS_OF_A_NEGOTIATION = 2
"""The number of small all-reduces of bit vectors with which Horovod negotiates one that it has seen before."""
_SMALLEST_SLOWNESS = 0.05
_STANDARD_ERRORS_OF_SLOWNESS = 4.0

_FITTED = tuple(item.name for item in fields(Uncertainty) if not item.name.startswith("step_"))


@dataclass(frozen=True)
class Sample:
    """Repeated timings of one operation."""

    kind: Kind
    num_bytes: int
    num_ranks: int
    """The number of ranks that took part."""
    seconds: tuple[float, ...]

    @property
    def median_seconds(self) -> float:
        return float(np.median(self.seconds))

    @property
    def interval_seconds(self) -> tuple[float, float]:
        """The median's 95 % confidence interval from order statistics, or the whole range of fewer than 6 timings."""
        ordered = sorted(self.seconds)
        first = max(0, math.floor((len(ordered) - HALF_WIDTH_95 * math.sqrt(len(ordered))) / 2))
        return ordered[first], ordered[-1 - first]

    def predicted_seconds(self, model: ClusterModel) -> float:
        """Returns the time that the model predicts for this operation."""
        match self.kind:
            case "message":
                return model.message_seconds(self.num_bytes)
            case "sum":
                per_doubling = model.average_overhead_seconds_per_doubling / _NUM_SUMS_OF_A_NEGOTIATION
                num_latencies = model.num_small_latencies(model.host_of(self.num_ranks - 1) + 1)
                return per_doubling * math.log2(self.num_ranks) + num_latencies * model.latency_seconds
            case "average":
                return model.average_seconds(self.num_bytes, self.num_ranks)
            case "put" | "puts at once":
                return model.put_seconds(self.num_bytes)
            case "in-host sum":
                return model.host_sum_seconds(self.num_bytes)


@dataclass(frozen=True)
class StepTimes:
    """The compute time of a step: its mean, its relative standard deviation (jitter) and their uncertainties.

    `rank_slowness` holds one factor per rank, or None if all ranks are equally fast.
    """

    seconds: float
    jitter: float
    rank_slowness: tuple[float, ...] | None = None
    seconds_uncertainty: float = 0.0
    jitter_uncertainty: float = 0.0


@dataclass(frozen=True)
class Calibration:
    """A fitted cluster model and the measurements that it was fitted to."""

    model: ClusterModel
    samples: tuple[Sample, ...]

    def relative_error(self, sample: Sample) -> float:
        """Returns the error of the predicted time relative to the measured one.

        It is positive if the model is too slow.
        """
        return sample.predicted_seconds(self.model) / sample.median_seconds - 1.0

    @property
    def largest_relative_error(self) -> float:
        """The largest absolute relative error over all samples."""
        return max(abs(self.relative_error(sample)) for sample in self.samples)


def fit_steps(seconds_by_rank: Sequence[Sequence[float]]) -> StepTimes:
    """Estimates the distribution of a step's compute time.

    The ranks count as equally fast if each rank's mean is within 5 % or four standard errors of the overall mean.

    Args:
        seconds_by_rank: The step times of each rank. All ranks need the same number of steps, at least two.
    """
    seconds = np.array(seconds_by_rank, dtype=np.float64)  # [ranks, steps]
    assert seconds.ndim == 2
    assert seconds.shape[1] > 1
    mean = float(seconds.mean())
    slowness = seconds.mean(axis=1) / mean
    deviations = seconds / seconds.mean(axis=1, keepdims=True) - 1.0
    num_free = deviations.size - len(deviations)
    variance = float((deviations**2).sum() / num_free)
    jitter = math.sqrt(variance)
    # The standard error of a variance depends on the fourth moment, so rare, long steps make it large.
    excess = float((deviations**4).mean()) / variance**2 - 1.0 if variance > 0 else 0.0
    standard_error = jitter / math.sqrt(seconds.shape[1])
    are_equally_fast = np.all(
        np.abs(slowness - 1.0) <= max(_SMALLEST_SLOWNESS, _STANDARD_ERRORS_OF_SLOWNESS * standard_error)
    )
    return StepTimes(
        mean,
        jitter,
        None if are_equally_fast else tuple(slowness.tolist()),
        HALF_WIDTH_95 * jitter / math.sqrt(seconds.size),
        min(_LARGEST_UNCERTAINTY, HALF_WIDTH_95 * math.sqrt(max(0.0, excess) / num_free) / 2),
    )


def fit(samples: Sequence[Sample], *, num_hosts: int, ranks_per_host: int, steps: StepTimes) -> Calibration:
    """Returns the cluster model that best fits the samples.

    A parameter that no sample depends on stays 0, such as the in-host times when there is one rank per host.

    Raises:
        ValueError: The samples are not enough to determine the parameters.
    """
    zero_model = ClusterModel(
        num_hosts=num_hosts,
        ranks_per_host=ranks_per_host,
        link_bits_per_second=_INSTANT_LINK_BITS_PER_SECOND,
        latency_seconds=0.0,
        step_seconds=0.0,
    )
    names = []
    columns = []
    for name in _FITTED:  # A link rate of 1 bit per second is also 1 second per bit.
        if name == "average_overhead_seconds_per_doubling" and all(
            sample.kind != "sum" for sample in samples
        ):
            continue  # Only the sums tell it from the fixed overhead.
        only_this = _with_parameters(zero_model, {name: 1.0})
        column = np.array(
            [sample.predicted_seconds(only_this) - sample.predicted_seconds(zero_model) for sample in samples]
        )
        if column.any():
            names.append(name)
            columns.append(column)
    times = np.array([sample.median_seconds for sample in samples])
    if not np.all(times > 0.0):
        raise ValueError("a measured time is not positive: the clock is too coarse for this cluster")
    largest_bytes = max((sample.num_bytes for sample in samples), default=0)
    deviations = np.array([_standard_deviation(sample, largest_bytes) for sample in samples])
    values, half_widths = _least_squares(
        np.stack(columns, axis=1) / deviations[:, None] if columns else np.empty((len(samples), 0)),
        times / deviations,
        names,
    )
    fitted = dict(zip(names, values.tolist(), strict=True))
    uncertain = {
        name: min(_LARGEST_UNCERTAINTY, half_width / value) if value > 0.0 else 0.0
        for name, value, half_width in zip(names, values.tolist(), half_widths.tolist(), strict=True)
    }
    # The link is too fast to measure, so the slowest rate that is consistent with the times is used.
    if fitted["link_bits_per_second"] == 0.0:
        fitted["link_bits_per_second"] = float(half_widths[names.index("link_bits_per_second")])
        uncertain["link_bits_per_second"] = _LARGEST_UNCERTAINTY
    fitted["link_bits_per_second"] = 1.0 / fitted["link_bits_per_second"]
    model = replace(
        _with_parameters(zero_model, fitted),
        step_seconds=steps.seconds,
        step_jitter=steps.jitter,
        rank_slowness=steps.rank_slowness,
        relative_uncertainty=Uncertainty(
            **uncertain,
            step_seconds=steps.seconds_uncertainty,
            step_jitter=steps.jitter_uncertainty,
        ),
    )
    return Calibration(model, tuple(samples))


def _with_parameters(model: ClusterModel, numbers: Mapping[str, float]) -> ClusterModel:
    return replace(model, **numbers)  # type: ignore[arg-type] # All of these fields are floats.


def _standard_deviation(sample: Sample, largest_bytes: int) -> float:
    """Returns the standard deviation of the difference between the measured median and the modelled time."""
    low, high = sample.interval_seconds
    error = _MODEL_ERROR
    if sample.num_bytes >= _LARGE_BYTES:
        # A model's transfers are larger than any sample, and the initial burst of a link distorts the smaller ones.
        error = min(_MODEL_ERROR * largest_bytes / sample.num_bytes, _MOST_MODEL_ERROR)
    return math.hypot((high - low) / 2 / HALF_WIDTH_95, error * sample.median_seconds)


def _least_squares(
    matrix: NDArray[np.float64], targets: NDArray[np.float64], names: Sequence[str]
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Returns the x >= 0 that minimises |matrix x - targets|, and the half-widths of its 95 % confidence intervals.

    If a sample's residual exceeds its standard deviation of 1, the residual is used as that sample's uncertainty.

    Args:
        matrix: The design matrix [samples, parameters]. Like `targets` [samples], it is in units of each sample's
            standard deviation.
        names: The names of the parameters, for the error message.
    """
    scales = np.linalg.norm(matrix, axis=0)
    scaled = matrix / scales
    num_samples, num_values = matrix.shape
    if num_samples <= num_values or np.linalg.matrix_rank(scaled, tol=1e-6) < num_values:
        raise ValueError(
            f"too few sizes were measured to determine {', '.join(names)}: raise --budget-seconds"
        )
    best, _ = nnls(scaled, targets)
    # Each sample's variance is its squared residual, but no less than its own variance of 1.
    variances = np.maximum(1.0, (scaled @ best - targets) ** 2)
    half_widths = np.empty(num_values)
    for index in range(num_values):
        # A parameter at its bound of 0 cannot go lower, so it does not widen the intervals of the others.
        columns = np.flatnonzero((best > 0.0) | (np.arange(num_values) == index))
        inverse = np.linalg.pinv(scaled[:, columns])
        variance = (inverse**2 @ variances)[np.searchsorted(columns, index)]
        half_widths[index] = HALF_WIDTH_95 * math.sqrt(variance)
    return best / scales, half_widths / scales
