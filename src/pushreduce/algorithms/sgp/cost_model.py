"""What SGP and OSGP would take on a cluster; their time line is that of all gossip (`cluster/gossip.py`)."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.communication.interface.topology import build_topology
from pushreduce.communication.simulated.cluster.gossip import gossip
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Program, Seconds, Timeline, Variant


def _of(num_peers: int, tau: int) -> Program:
    def program(model: ClusterModel, parameter_bytes: Sequence[int], compute: Seconds) -> Timeline:
        topology = build_topology("exponential", compute.shape[1], num_peers=num_peers)
        return gossip(model, sum(parameter_bytes), compute, topology, tau)

    return program


VARIANTS = (
    Variant("SGP, 2 peers", "--algorithm sgp --num-peers 2", _of(2, 0), demand=20.0, min_workers=3),
    Variant("SGP", "--algorithm sgp", _of(1, 0), demand=30.0, among_hosts=True),
    Variant("OSGP(1)", "--algorithm sgp --tau 1", _of(1, 1), demand=40.0, among_hosts=True),
)
