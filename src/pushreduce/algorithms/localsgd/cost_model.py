"""The cost model of Local SGD, based on the timeline of periodic weight averaging."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.weight_averages import weight_averages


def _program(local_steps: int, delay_steps: int, *, is_rounded: bool = False) -> Program:
    def program(model: ClusterModel, parameter_bytes: Sequence[int], compute: Seconds) -> Timeline:
        return weight_averages(
            model, [sum(parameter_bytes)], compute, local_steps, delay_steps, is_rounded=is_rounded
        )

    return program


VARIANTS = (
    Variant("Local SGD(4)", "--algorithm localsgd --local-steps 4", _program(4, 0), demand=51.0),
    Variant("Local SGD(8)", "--algorithm localsgd", _program(8, 0), demand=52.0),
    Variant(
        "Local SGD(8), bfloat16",
        "--algorithm localsgd --wire-dtype bfloat16",
        _program(8, 0, is_rounded=True),
        demand=53.0,
    ),
    Variant("CO2(8)", "--algorithm localsgd --staleness 8", _program(8, 8), demand=55.0),
)
