"""What D-PSGD would take on a cluster; its time line is that of all gossip (`cluster/gossip.py`)."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.communication.interface.topology import build_topology
from pushreduce.communication.simulated.cluster.gossip import gossip
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant


def _of(graph: str, *, is_ahead: bool) -> Program:
    def program(model: ClusterModel, parameter_bytes: Sequence[int], compute: Seconds) -> Timeline:
        topology = build_topology(graph, compute.shape[1])
        return gossip(model, sum(parameter_bytes), compute, topology, 0, is_ahead=is_ahead)

    return program


VARIANTS = (
    Variant(
        "D-PSGD", "--algorithm dpsgd", _of("undirected-ring", is_ahead=True), demand=25.0, among_hosts=True
    ),
    Variant(
        "D2",
        "--algorithm dpsgd --mixing after --correction d2",
        _of("undirected-ring", is_ahead=False),
        demand=20.0,
        among_hosts=True,
    ),
)
