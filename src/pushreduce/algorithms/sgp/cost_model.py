"""The cost model of SGP and OSGP, based on the timeline of gossip algorithms in `cluster/gossip.py`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from pushreduce.communication.interface.topology import build_topology
from pushreduce.communication.simulated.cluster.encoding import Encoding
from pushreduce.communication.simulated.cluster.gossip import gossip, push_sum_passes
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.timeline import Seconds, Timeline, Variant
from pushreduce.communication.simulated.cluster.work import Work
from pushreduce.compression.cost_model import compressible
from pushreduce.compression.setting import SIXTEEN_BITS


def _variant(name: str, options: str, num_peers: int, tau: int, demand: float) -> Variant:
    def program(
        model: ClusterModel, parameter_bytes: Sequence[int], compute: Seconds, encoding: Encoding
    ) -> Timeline:
        topology = build_topology("exponential", compute.shape[1], num_peers=num_peers)
        return gossip(model, round(encoding.share * sum(parameter_bytes)), compute, topology, tau)

    # OSGP's previous message is still in flight during the arithmetic. Converting to 16 bits costs what it saves.
    work = Work(
        passes=push_sum_passes(num_peers), is_serial=tau == 0, overlap=min(tau, 1), num_peers=num_peers
    )
    return compressible(name, options, program, demand=demand, work=work, added_passes=0, only=SIXTEEN_BITS)


VARIANTS = (
    replace(
        _variant("SGP, 2 peers", "--algorithm sgp --num-peers 2", 2, 0, 20.0),
        min_workers=3,
        with_compression=None,
    ),
    replace(_variant("SGP", "--algorithm sgp", 1, 0, 30.0), among_hosts=True),
    replace(_variant("OSGP(1)", "--algorithm sgp --tau 1", 1, 1, 40.0), among_hosts=True),
)
