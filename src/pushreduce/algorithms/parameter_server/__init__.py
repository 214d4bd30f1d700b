"""Parameter server: workers push their updates to parameters that are sharded over some ranks, and pull the result."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings

SPEC = AlgorithmSpec(
    name="parameter-server",
    title="Parameter server",
    summary="workers push to and pull from sharded parameters, asynchronously or with bounded staleness",
    implementation="pushreduce.algorithms.parameter_server.algorithm:ParameterServer",
    settings=ParameterServerSettings,
    oracle="pushreduce.algorithms.parameter_server.oracle:replay",
    cost_model="pushreduce.algorithms.parameter_server.cost_model:VARIANTS",
    shows=(Quantity("push_steps", "steps that a push took", "distribution", "steps"),),
    payload_description="the parameters in both directions, by one-sided get and put, in every step",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: 4.0,
    exact="every worker's update reaches the servers exactly once",
    straggler="a worker waits for it only when `--staleness-bound` steps ahead of it",
    choose_when="there are few workers and their speeds differ, or some ranks have much faster links",
)
