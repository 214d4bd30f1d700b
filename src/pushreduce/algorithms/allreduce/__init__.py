"""SGD-AR, synchronous all-reduce SGD, which is the baseline for the other algorithms."""

from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.spec import AlgorithmSpec

SPEC = AlgorithmSpec(
    name="allreduce",
    title="SGD-AR",
    summary="gradients are averaged before every step, overlapped with the backward pass",
    implementation="pushreduce.algorithms.allreduce.algorithm:AllReduceSGD",
    drop_in="pushreduce.algorithms.allreduce.algorithm:DropInAllReduce",
    settings=AllReduceSettings,
    oracle="pushreduce.algorithms.allreduce.oracle:replay",
    cost_model="pushreduce.algorithms.allreduce.cost_model:VARIANTS",
    among_hosts=False,
    allows_sharding=lambda _: True,
    is_baseline=True,
    payload_description="the gradients, by an all-reduce in every step",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: settings.chosen_compression.share_of(shapes),
    # The buckets take one model size, and the residual of compression takes another.
    memory_model_sizes=lambda settings: 1.0 + (settings.is_compressed and not settings.without_residual),
    exact="the steps equal those of one machine with the global batch",
    straggler="all workers wait for it in every step",
    choose_when="the backward pass hides the communication, or the accuracy must match that of one machine",
)
