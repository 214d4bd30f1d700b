"""Partial all-reduce: the first few workers that are ready average with each other, and hold nobody else up."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.preduce.settings import PReduceSettings

SPEC = AlgorithmSpec(
    name="preduce",
    title="P-Reduce",
    summary="partial all-reduce: the first workers that are ready average, whoever they are",
    implementation="pushreduce.algorithms.preduce.algorithm:PReduce",
    settings=PReduceSettings,
    oracle="pushreduce.algorithms.preduce.oracle:replay",
    cost_model="pushreduce.algorithms.preduce.cost_model:VARIANTS",
    shows=(Quantity("group_steps", "steps until a group had averaged", "distribution", "steps"),),
    payload_description="the weights, to the last of a group of `--group-size` and back, by one-sided get and put",
    traffic_model_sizes=1.0,
    payload_model_sizes=lambda settings, shapes: settings.group_size - 1.0,
    memory_model_sizes=lambda settings: 3.0,
    exact="averaging leaves a group's sum as it is",
    straggler="nothing to those who find a group without it",
    choose_when="workers are many and of unequal or changing speed",
)
