"""What a worker that gossips can tell the user about its graph."""

from __future__ import annotations

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.families.gossip import Gossip
from pushreduce.algorithms.worker.host_worker import HostWorker


def gossip_of(algorithm: Algorithm) -> Gossip | None:
    """Returns the algorithm if it gossips, or its host's if this rank is that host's leader."""
    worker = algorithm.inner if isinstance(algorithm, HostWorker) else algorithm
    return worker if isinstance(worker, Gossip) else None


def describe_graph_of(algorithm: Algorithm) -> str:
    """Returns a line with the direction, the edges and the spectral gap of an algorithm's graph, or ""."""
    gossip = gossip_of(algorithm)
    return gossip.describe_graph() if gossip and gossip.describe_graph else ""
