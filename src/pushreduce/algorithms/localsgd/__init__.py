"""Local SGD: some local steps, then the mean of all weights; SlowMo, DiLoCo and CO2 as settings of it."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings


def _memory_model_sizes(settings: LocalSGDSettings) -> float:
    """The message, its mean where it is late, and for an outer step where the block began and the momentum.

    A rounded message has its mean and the last one beside it, and as much again while it is under way.
    """
    rounds = settings.wire_dtype != "full"
    return 1.0 + (settings.delay_steps > 0 or rounds) + 2.0 * rounds + 2.0 * (settings.outer != "none")


SPEC = AlgorithmSpec(
    name="localsgd",
    title="Local SGD",
    summary="some local steps, then the mean of all weights; with --outer SlowMo or DiLoCo",
    implementation="pushreduce.algorithms.localsgd.algorithm:LocalSGD",
    settings=LocalSGDSettings,
    oracle="pushreduce.algorithms.localsgd.oracle:replay",
    cost_model="pushreduce.algorithms.localsgd.cost_model:VARIANTS",
    shows=(Quantity("drift", "drift before the last average", "gauge", "L2 to the mean"),),
    payload_description="the weights, by an all-reduce every `--local-steps` steps",
    traffic_model_sizes=0.25,
    payload_model_sizes=lambda settings, shapes: settings.wire_share / settings.num_fragments,
    memory_model_sizes=_memory_model_sizes,
    exact="after every block all workers have the mean",
    straggler="all wait for it every `--local-steps` steps, with `--delay-steps` as many later",
    choose_when="an average takes many steps: slow links between sites",
)
