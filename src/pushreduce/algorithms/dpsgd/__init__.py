"""D-PSGD: each worker averages its weights with its neighbours' in every step, both ways along an undirected graph."""

from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings

_NUM_NEIGHBOURS = {"ring": 2, "bipartite-exponential": 1}


def _payload_model_sizes(settings: DPSGDSettings) -> float:
    """Among many workers; a complete graph's are not known here, and are at least two."""
    return float(_NUM_NEIGHBOURS.get(settings.neighbours, 2))


def _memory_model_sizes(settings: DPSGDSettings) -> float:
    """The mixed weights, the correction, the slots of each neighbour and the buffers; see SGP's."""
    return (
        1.0
        + (settings.correction == "d2")
        + settings.num_slot_rounds * (_payload_model_sizes(settings) + 1.0)
    )


SPEC = AlgorithmSpec(
    name="dpsgd",
    title="D-PSGD",
    summary="each worker averages with its neighbours on an undirected graph; D2 for unlike data",
    implementation="pushreduce.algorithms.dpsgd.algorithm:DPSGD",
    settings=DPSGDSettings,
    oracle="pushreduce.algorithms.dpsgd.oracle:replay",
    cost_model="pushreduce.algorithms.dpsgd.cost_model:VARIANTS",
    payload_description="the weights, by one-sided puts to each neighbour in every step",
    traffic_model_sizes=2.0,
    payload_model_sizes=lambda settings, shapes: _payload_model_sizes(settings),
    memory_model_sizes=_memory_model_sizes,
    exact="averaging leaves the mean of all weights as it is",
    straggler="its neighbours at once, theirs a step later, and so on",
    choose_when="workers are few; if their data are unlike, with `--mixing after --correction d2`",
)
