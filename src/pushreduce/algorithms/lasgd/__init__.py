"""LASGD, Locally Asynchronous SGD: local steps go on while an all-reduce of the weights is under way."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.lasgd.settings import LASGDSettings

SPEC = AlgorithmSpec(
    name="lasgd",
    title="LASGD",
    summary="local steps go on while an all-reduce of the weights is under way",
    implementation="pushreduce.algorithms.lasgd.algorithm:LASGD",
    settings=LASGDSettings,
    defaults_of_run=lambda settings, *run: {"gradient_point": settings.point_for(*run)},
    oracle="pushreduce.algorithms.lasgd.oracle:replay",
    cost_model="pushreduce.algorithms.lasgd.cost_model:VARIANTS",
    shows=(
        # tau_max + 1: not done after tau_max steps, the last column of the paper's table 2.
        Quantity("steps_per_allreduce", "local steps per all-reduce", "distribution", "local steps"),
    ),
    payload_description="the weights, by an all-reduce that nobody waits for",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: settings.wire_share,
    # A rounded message has the last mean beside it, and as much again while it is under way.
    memory_model_sizes=lambda settings: (
        2.0
        + (settings.elastic_beta < 1.0)
        + (settings.gradient_point not in (None, 1.0))
        + 2.0 * (settings.wire_dtype != "full")
    ),
    exact="averaging leaves the mean of all weights as it is",
    straggler="nothing up to `--tau-max` steps late, then its lateness; with 0 nothing",
    choose_when="averaging takes a step or more, and workers are few and their data alike",
)
