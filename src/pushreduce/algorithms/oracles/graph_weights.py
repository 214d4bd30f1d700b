"""The mixing weights of a graph, which the oracles work out for themselves from its edges."""

from __future__ import annotations

from pushreduce.communication.interface.topology import FixedGraph, Topology


def shares_sent(topology: Topology, sender: int, round_number: int) -> dict[int, float]:
    """Returns the share of a sender's values that each of its receivers gets in a round. It keeps the rest.

    A file's weights hold as they are. Otherwise an undirected graph has the Metropolis weights 1 / (1 + the larger of
    the two degrees), and on a directed one the sender and its receivers get equal shares. Both rules agree on the
    undirected graphs that are no `FixedGraph`, because all ranks with an edge have the same degree there.
    """
    edges = topology.edges if isinstance(topology, FixedGraph) else None
    receivers = topology.out_neighbours(sender, round_number)
    shares = {}
    for receiver in receivers:
        degree = len(receivers)
        if edges is not None and not edges.is_directed:
            degree = max(degree, len(topology.in_neighbours(receiver, round_number)))
        given = None if edges is None else edges.weights[sender, receiver]
        shares[receiver] = 1 / (1 + degree) if given is None else given
    return shares
