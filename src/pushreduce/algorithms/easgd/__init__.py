"""EASGD: workers and a centre pull at each other; one by one, the centre in locked memory, or all together."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.easgd.settings import EASGDSettings

SPEC = AlgorithmSpec(
    name="easgd",
    title="EASGD",
    summary="workers and a centre pull at each other every few steps; with a momentum EAMSGD",
    implementation="pushreduce.algorithms.easgd.algorithm:easgd",
    settings=EASGDSettings,
    oracle="pushreduce.algorithms.easgd.oracle:replay",
    cost_model="pushreduce.algorithms.easgd.cost_model:VARIANTS",
    shows=(Quantity("centre_distance", "distance to the centre", "gauge", "L2"),),
    payload_description="the centre to the worker and back, by one-sided get and put, every `--communication-period` steps",
    traffic_model_sizes=0.5,
    payload_model_sizes=lambda settings, shapes: 1.0,
    memory_model_sizes=lambda settings: 3.0,
    exact="pulls leave the sum of workers and centre as it is",
    straggler="nobody waits for it; synchronous, all do every `--communication-period` steps",
    choose_when="workers are of unequal speed, and the centre's few ranks have the network for all",
)
