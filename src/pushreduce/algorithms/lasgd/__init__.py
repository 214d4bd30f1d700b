"""LASGD, Locally Asynchronous SGD: workers keep taking local steps while an all-reduce of the weights is in flight."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.lasgd.settings import LASGDSettings

SPEC = AlgorithmSpec(
    name="lasgd",
    title="LASGD",
    summary="local steps continue while an all-reduce of the weights is in flight",
    implementation="pushreduce.algorithms.lasgd.algorithm:LASGD",
    settings=LASGDSettings,
    defaults_of_run=lambda settings, *run: {"gradient_point": settings.point_for(*run)},
    oracle="pushreduce.algorithms.lasgd.oracle:replay",
    allows_sharding=lambda _: True,
    cost_model="pushreduce.algorithms.lasgd.cost_model:VARIANTS",
    cost_model_of_settings="pushreduce.algorithms.lasgd.cost_model:variant_of",
    shows=(
        # tau_max + 1 means that it was not done after tau_max steps, as in the last column of the paper's Table 2.
        Quantity("steps_per_allreduce", "local steps per all-reduce", "distribution", "local steps"),
    ),
    payload_description="the weights, by an all-reduce that runs in the background",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: settings.chosen_compression.share_of(shapes),
    # Compression needs one model size for the last mean and another for the residual.
    memory_model_sizes=lambda settings: (
        2.0
        + (1.0 if settings.elastic_beta < 1.0 else 0.0)
        + (0.0 if settings.gradient_point in (None, 1.0) else 1.0)
        + (2.0 if settings.is_compressed else 0.0)
    ),
    exact="averaging conserves the mean of all workers' weights",
    straggler="the others wait only for its delay beyond `--tau-max` steps, and never with `--tau-max 0`",
    choose_when="an all-reduce takes a step or longer, and there are few workers with IID data",
)
