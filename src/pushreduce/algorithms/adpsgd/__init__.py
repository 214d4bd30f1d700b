"""AD-PSGD: each worker asynchronously averages its weights with one partner at a time, without interrupting it."""

from pushreduce.algorithms.adpsgd.settings import ADPSGDSettings
from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity

SPEC = AlgorithmSpec(
    name="adpsgd",
    title="AD-PSGD",
    summary="pairs of workers average their weights asynchronously while both keep computing",
    implementation="pushreduce.algorithms.adpsgd.algorithm:ADPSGD",
    settings=ADPSGDSettings,
    oracle="pushreduce.algorithms.adpsgd.oracle:replay",
    cost_model="pushreduce.algorithms.adpsgd.cost_model:VARIANTS",
    shows=(Quantity("exchange_steps", "steps that an exchange took", "distribution", "steps"),),
    payload_description="every second worker swaps weights with a partner in each step, by one-sided get and put",
    traffic_model_sizes=1.0,
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: 5.0,  # This includes the buffer in which a locked vector is changed.
    exact="averaging conserves the sum of a pair's weights",
    straggler="no worker waits for it",
    choose_when="the workers' speeds differ or vary",
)
