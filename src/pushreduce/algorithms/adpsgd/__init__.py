"""AD-PSGD: a worker averages with one other at a time, at its own pace and without that one taking part."""

from pushreduce.algorithms.adpsgd.settings import ADPSGDSettings
from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity

SPEC = AlgorithmSpec(
    name="adpsgd",
    title="AD-PSGD",
    summary="pairs average, one after the other, while both go on computing",
    implementation="pushreduce.algorithms.adpsgd.algorithm:ADPSGD",
    settings=ADPSGDSettings,
    oracle="pushreduce.algorithms.adpsgd.oracle:replay",
    cost_model="pushreduce.algorithms.adpsgd.cost_model:VARIANTS",
    shows=(Quantity("exchange_steps", "steps that an exchange took", "distribution", "steps"),),
    payload_description="the weights of every second worker to one of the others and back, by one-sided get and put, in every step",
    traffic_model_sizes=1.0,
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: 4.0,
    exact="averaging leaves a pair's sum as it is",
    straggler="nothing",
    choose_when="workers are of unequal or changing speed",
)
