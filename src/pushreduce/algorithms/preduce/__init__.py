"""Partial all-reduce: the first few workers that are ready average with each other, and hold nobody else up."""

from pushreduce.algorithms.preduce.settings import PReduceSettings
from pushreduce.algorithms.room import AlgorithmRoom, Quantity

ROOM = AlgorithmRoom(
    name="preduce",
    title="P-Reduce",
    summary="partial all-reduce: the first workers that are ready average, whoever they are",
    page="pushreduce.algorithms.preduce.page:PReduce",
    settings=PReduceSettings,
    oracle="pushreduce.algorithms.preduce.oracle:replay",
    timing="pushreduce.algorithms.preduce.timing:VARIANTS",
    shows=(Quantity("group_steps", "steps until a group had averaged", "distribution", "steps"),),
    travels="the weights, to the last of a group of `--group-size` and back, by one-sided get and put",
    traffic_model_sizes=1.0,
    payload_model_sizes=lambda settings, shapes: settings.group_size - 1.0,
    memory_model_sizes=lambda settings: 3.0,
    exact="averaging leaves a group's sum as it is",
    straggler="nothing to those who find a group without it",
    choose_when="workers are many and of unequal or changing speed",
)
