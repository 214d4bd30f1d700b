"""PowerSGD: a part of low rank of the mean gradient at once, by two small all-reduces; the rest late, or kept."""

from collections.abc import Sequence
from math import prod

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity, num_factor_elements
from pushreduce.algorithms.powersgd.settings import PowerSGDSettings


def _payload_model_sizes(settings: PowerSGDSettings, shapes: Sequence[Sequence[int]]) -> float:
    """P and Q, or the gradient itself where they are no smaller; and the rest, if that travels."""
    rank, is_late = settings.matrix_rank, settings.gradient_rest == "late"
    num_late = sum(
        prod(shape) for shape in shapes if is_late and num_factor_elements(rank, shape) < prod(shape)
    )
    return (sum(num_factor_elements(rank, shape) for shape in shapes) + num_late) / sum(map(prod, shapes))


SPEC = AlgorithmSpec(
    name="powersgd",
    title="PowerSGD",
    summary="a part of low rank of the mean gradient at once, the rest a step late",
    implementation="pushreduce.algorithms.powersgd.algorithm:PowerSGD",
    settings=PowerSGDSettings,
    oracle="pushreduce.algorithms.powersgd.oracle:replay",
    cost_model="pushreduce.algorithms.powersgd.cost_model:VARIANTS",
    shows=(Quantity("low_rank_share", "gradient's part of low rank", "gauge", "share of its L2 norm"),),
    payload_description="a part of low rank of the gradients, by two small all-reduces; the rest by one that may take a step",
    traffic_model_sizes=2.0,
    payload_model_sizes=_payload_model_sizes,
    memory_model_sizes=lambda settings: 1.0,
    exact="workers stay identical, and no part of a gradient is dropped",
    straggler="all wait for it at every step",
    choose_when="many workers must keep SGD-AR's accuracy, and averaging takes about a step; "
    "`--gradient-rest feedback`: several",
)
