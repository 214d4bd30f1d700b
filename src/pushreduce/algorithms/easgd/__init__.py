"""EASGD: an elastic force pulls the workers and a centre model towards each other, asynchronously or in lockstep."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.easgd.settings import EASGDSettings

SPEC = AlgorithmSpec(
    name="easgd",
    title="EASGD",
    summary="workers and a centre model move towards each other every few steps; EAMSGD with momentum",
    implementation="pushreduce.algorithms.easgd.algorithm:AsynchronousEASGD",
    implementation_of_settings=lambda settings: (
        "pushreduce.algorithms.easgd.algorithm:SynchronousEASGD"
        if settings.centre_update == "synchronous"
        else None
    ),
    settings=EASGDSettings,
    oracle="pushreduce.algorithms.easgd.oracle:replay",
    cost_model="pushreduce.algorithms.easgd.cost_model:VARIANTS",
    shows=(Quantity("centre_distance", "distance to the centre", "gauge", "L2"),),
    payload_description="the centre model in both directions, by one-sided get and put, every "
    "`--communication-period` steps",
    traffic_model_sizes=0.5,
    payload_model_sizes=lambda settings, shapes: 1.0,
    # The asynchronous form also holds a shard of the centre, which is largest with two workers.
    memory_model_sizes=lambda settings: (
        3.0 if settings.centre_update == "synchronous" else 3.0 + 1.0 / (settings.centre_shards or 2)
    ),
    exact="the elastic updates conserve the sum of the workers' weights and the centre",
    straggler="no worker waits for it, except every `--communication-period` steps in the synchronous form",
    choose_when="the workers' speeds differ, and the ranks that hold the centre have bandwidth for all",
)
