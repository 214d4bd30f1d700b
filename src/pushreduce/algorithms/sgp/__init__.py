"""SGP, Stochastic Gradient Push: PushSum gossip of the weights along a directed graph; OSGP overlaps it."""

from pushreduce.algorithms.base.spec import AlgorithmSpec, Quantity
from pushreduce.algorithms.sgp.settings import SGPSettings


def _memory_model_sizes(settings: SGPSettings) -> float:
    """The numerator x, and as many slots and buffers of messages as rounds may be under way.

    Between hosts; where one host has all ranks messages are written into their slots, and there are no buffers.
    """
    num_peers = 2 if settings.two_peer_rounds else settings.num_peers
    return 1.0 + (num_peers + 1) * settings.num_slot_rounds * settings.wire_share


SPEC = AlgorithmSpec(
    name="sgp",
    title="SGP",
    summary="each worker pushes a share of its weights to one or two others; OSGP with --tau 1 or more",
    implementation="pushreduce.algorithms.sgp.algorithm:SGP",
    settings=SGPSettings,
    oracle="pushreduce.algorithms.sgp.oracle:replay",
    cost_model="pushreduce.algorithms.sgp.cost_model:VARIANTS",
    shows=(
        Quantity("staleness", "rounds that a message was late", "distribution", "rounds"),
        Quantity("messages_kept_back", "messages kept back", "counter", "messages"),
    ),
    payload_description="a share of the weights, by one-sided puts to one or two others a round",
    traffic_model_sizes=1.0,
    payload_model_sizes=lambda settings, shapes: settings.num_peers * settings.wire_share,
    memory_model_sizes=_memory_model_sizes,
    exact="pushes leave the sum of all weights as it is, with those under way",
    straggler="its receivers at once, others rounds later; `--tau` hides that many",
    choose_when="the network is slow or uneven, and workers' data are alike",
)
