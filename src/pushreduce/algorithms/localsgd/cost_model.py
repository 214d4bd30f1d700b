"""The cost model of Local SGD, based on the timeline of periodic weight averaging."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.communication.simulated.cluster.encoding import Encoding
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.weight_averages import weight_averages
from pushreduce.communication.simulated.cluster.work import ADD, COPY, READ, Work
from pushreduce.compression.cost_model import compressible, in_bfloat16

_BLOCKING_PASSES = COPY + 2 * READ + COPY
"""The snapshot, its distance from the mean, and the copy of the mean."""
_DELAYED_PASSES = COPY + 2 * READ + 2 * ADD
"""The same with x += z - s in place of the copy, which compression needs too."""
_COMPRESSED_PASSES = _DELAYED_PASSES + 3 * ADD + COPY


def _variant(name: str, options: str, local_steps: int, delay_steps: int, demand: float) -> Variant:
    def program(
        model: ClusterModel, parameter_bytes: Sequence[int], compute: Seconds, encoding: Encoding
    ) -> Timeline:
        return weight_averages(
            model, [sum(parameter_bytes)], compute, local_steps, delay_steps, encoding=encoding
        )

    passes = _DELAYED_PASSES if delay_steps else _BLOCKING_PASSES
    work = Work(
        passes=passes, overlap=delay_steps / local_steps, min_steps=local_steps, max_steps=local_steps
    )
    return compressible(
        name, options, program, demand=demand, work=work, added_passes=_COMPRESSED_PASSES - passes
    )


_LOCAL_SGD = _variant("Local SGD(8)", "--algorithm localsgd", 8, 0, 52.0)
VARIANTS = (
    _variant("Local SGD(4)", "--algorithm localsgd --local-steps 4", 4, 0, 51.0),
    _LOCAL_SGD,
    in_bfloat16(_LOCAL_SGD),
    _variant("CO2(8)", "--algorithm localsgd --staleness 8", 8, 8, 55.0),
)
