"""Parameter server: workers push what they have done to parameters that lie in shards on some ranks, and pull them."""

from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings
from pushreduce.algorithms.room import AlgorithmRoom, Quantity

ROOM = AlgorithmRoom(
    name="parameter-server",
    title="Parameter server",
    summary="workers push to and pull from parameters in shards, asynchronously or with bounded staleness",
    page="pushreduce.algorithms.parameter_server.page:ParameterServer",
    settings=ParameterServerSettings,
    oracle="pushreduce.algorithms.parameter_server.oracle:replay",
    timing="pushreduce.algorithms.parameter_server.timing:VARIANTS",
    shows=(Quantity("push_steps", "steps that a push took", "distribution", "steps"),),
    travels="the parameters to the worker and back, by one-sided get and put, in every step",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: 4.0,
    exact="every worker's step reaches the servers once",
    straggler="nothing, unless they are `--staleness-bound` steps ahead of it",
    choose_when="workers are of unequal speed and few, or some ranks have much faster links than the others",
)
