"""The arguments of cost models that stood for particular values of `encoding`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from pushreduce.communication.simulated.cluster.encoding import FLOAT32, HALF_PRECISION, Encoding
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline
from pushreduce.compression.cost_model import encoding_of


def lasgd(
    current: Callable[..., Timeline],
    model: ClusterModel,
    num_model_bytes: int,
    compute_seconds: Seconds,
    tau_max: int,
    *,
    is_rounded: bool = False,
    encoding: Encoding = FLOAT32,
) -> Timeline:
    encoding = HALF_PRECISION if is_rounded else encoding
    return current(model, num_model_bytes, compute_seconds, tau_max, encoding=encoding)


def pipesgd(
    current: Callable[..., Timeline],
    model: ClusterModel,
    parameter_bytes: Sequence[int],
    compute_seconds: Seconds,
    pipeline_steps: int,
    sent_rank: int | None = None,
    *,
    encoding: Encoding = FLOAT32,
) -> Timeline:
    if sent_rank is not None:
        encoding = encoding_of(f"lowrank:{sent_rank}", parameter_bytes)
    return current(model, parameter_bytes, compute_seconds, pipeline_steps, encoding=encoding)


def weight_averages(
    current: Callable[..., Timeline],
    model: ClusterModel,
    fragment_bytes: Sequence[int],
    compute_seconds: Seconds,
    period: int,
    delay_steps: int,
    *,
    is_rounded: bool = False,
    encoding: Encoding = FLOAT32,
    starts_in_full: bool = True,
) -> Timeline:
    encoding = HALF_PRECISION if is_rounded else encoding
    return current(
        model,
        fragment_bytes,
        compute_seconds,
        period,
        delay_steps,
        encoding=encoding,
        starts_in_full=starts_in_full,
    )


def weights_seconds(
    current: Callable[..., float],
    model: ClusterModel,
    num_bytes: int,
    num_workers: int,
    *,
    is_rounded: bool = False,
    encoding: Encoding = FLOAT32,
) -> float:
    return current(model, num_bytes, num_workers, encoding=HALF_PRECISION if is_rounded else encoding)
