"""D-PSGD: in every step, each worker averages its weights with those of its neighbours on an undirected graph."""

from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings


def _memory_model_sizes(settings: DPSGDSettings) -> float:
    """Returns the memory of the mixed weights, the correction, and the slots and buffers of a ring."""
    return 1.0 + (settings.correction == "d2") + 3 * settings.num_slot_rounds


SPEC = AlgorithmSpec(
    name="dpsgd",
    title="D-PSGD",
    summary="each worker averages with its neighbours on an undirected graph; D2 for non-IID data",
    implementation="pushreduce.algorithms.dpsgd.algorithm:DPSGD",
    settings=DPSGDSettings,
    oracle="pushreduce.algorithms.dpsgd.oracle:replay",
    cost_model="pushreduce.algorithms.dpsgd.cost_model:VARIANTS",
    payload_description="the weights, by one-sided puts to each neighbour in every step",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: 2.0,
    memory_model_sizes=_memory_model_sizes,
    exact="averaging conserves the mean of all workers' weights",
    straggler="its neighbours wait at once, their neighbours one step later, and so on",
    choose_when="there are few workers; with non-IID data, add `--mixing after --correction d2`",
)
