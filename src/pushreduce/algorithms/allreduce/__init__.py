"""SGD-AR, synchronous all-reduce SGD: what the others are measured against."""

from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.spec import AlgorithmSpec

SPEC = AlgorithmSpec(
    name="allreduce",
    title="SGD-AR",
    summary="gradients averaged before every step, while backward still runs",
    implementation="pushreduce.algorithms.allreduce.algorithm:AllReduceSGD",
    drop_in="pushreduce.algorithms.allreduce.drop_in:DropInAllReduce",
    settings=AllReduceSettings,
    oracle="pushreduce.algorithms.allreduce.oracle:replay",
    cost_model="pushreduce.algorithms.allreduce.cost_model:VARIANTS",
    among_hosts=False,
    is_baseline=True,
    payload_description="the gradients, by an all-reduce at every step",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: settings.wire_share,
    # What rounding leaves is kept, and as much again is under way.
    memory_model_sizes=lambda settings: 1.0 + 2.0 * (settings.wire_dtype != "full"),
    exact="the steps of one machine with the global batch",
    straggler="all wait for it at every step",
    choose_when="the network hides behind the backward pass, or accuracy must be one machine's",
)
