"""The cost model of D-PSGD, based on the timeline of gossip algorithms in `cluster/gossip.py`."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.communication.interface.topology import build_topology
from pushreduce.communication.simulated.cluster.gossip import gossip, push_sum_passes
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.work import ADD, Work


def _program(graph: str, *, is_ahead: bool) -> Program:
    def program(model: ClusterModel, parameter_bytes: Sequence[int], compute: Seconds) -> Timeline:
        topology = build_topology(graph, compute.shape[1])
        return gossip(model, sum(parameter_bytes), compute, topology, 0, is_ahead=is_ahead)

    return program


VARIANTS = (
    Variant(
        "D-PSGD",
        "--algorithm dpsgd",
        _program("undirected-ring", is_ahead=True),
        demand=25.0,
        among_hosts=True,
        work=Work(passes=push_sum_passes(2), overlap=1.0, num_peers=2),
    ),
    Variant(
        "D2",
        "--algorithm dpsgd --mixing after --correction d2",
        _program("undirected-ring", is_ahead=False),
        demand=20.0,
        among_hosts=True,
        work=Work(passes=push_sum_passes(2) + 3 * ADD, num_peers=2),  # The correction takes three sums.
    ),
)
