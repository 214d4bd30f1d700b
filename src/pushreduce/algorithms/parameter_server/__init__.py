"""Parameter server: workers push what they have done to parameters that lie in shards on some ranks, and pull them."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings

SPEC = AlgorithmSpec(
    name="parameter-server",
    title="Parameter server",
    summary="workers push to and pull from parameters in shards, asynchronously or with bounded staleness",
    implementation="pushreduce.algorithms.parameter_server.algorithm:ParameterServer",
    settings=ParameterServerSettings,
    oracle="pushreduce.algorithms.parameter_server.oracle:replay",
    cost_model="pushreduce.algorithms.parameter_server.cost_model:VARIANTS",
    shows=(Quantity("push_steps", "steps that a push took", "distribution", "steps"),),
    payload_description="the parameters to the worker and back, by one-sided get and put, in every step",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: 4.0,
    exact="every worker's step reaches the servers once",
    straggler="nothing, unless they are `--staleness-bound` steps ahead of it",
    choose_when="workers are of unequal speed and few, or some ranks have much faster links than the others",
)
