"""Partial all-reduce: the first few workers that are ready average their weights, without delaying the others."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.preduce.settings import PReduceSettings

SPEC = AlgorithmSpec(
    name="preduce",
    title="P-Reduce",
    summary="partial all-reduce: the first workers that are ready form a group and average their weights",
    implementation="pushreduce.algorithms.preduce.algorithm:PReduce",
    settings=PReduceSettings,
    oracle="pushreduce.algorithms.preduce.oracle:replay",
    cost_model="pushreduce.algorithms.preduce.cost_model:VARIANTS",
    shows=(Quantity("group_steps", "steps until a group had averaged", "distribution", "steps"),),
    payload_description="the weights, to the last member of a group of `--group-size` and back, by one-sided "
    "get and put",
    traffic_model_sizes=1.0,
    payload_model_sizes=lambda settings, shapes: settings.group_size - 1.0,
    memory_model_sizes=lambda settings: 4.0,
    exact="averaging conserves the sum of a group's weights",
    straggler="workers that can form a group without it do not wait",
    choose_when="there are many workers, and their speeds differ or vary",
)
