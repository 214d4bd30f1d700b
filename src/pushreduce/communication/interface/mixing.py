"""Measures of how fast a topology mixes, without delays or gradients, computed from its matrices in float64.

The mixing matrices come from `topology.py`. The cost is cubic in the number of ranks, about 0.1 s per round for 1024
ranks.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from pushreduce.communication.interface.topology import Topology
from pushreduce.settings.error_text import listed
from pushreduce.settings.graphs import EdgeList

_MAX_SIZE_FOR_GAP = 512
"""The size up to which a run computes the spectral gap before it starts."""


def consensus_errors(topology: Topology, num_rounds: int) -> list[float]:
    """Returns the consensus error before round 0, which is 1, and after each of `num_rounds` rounds.

    The error is the consensus distance sqrt(mean_i ||z_i - mean||^2) relative to its initial value, where z is
    PushSum's de-biased estimate x / w. It is the root mean square over initial vectors with independent normal entries,
    and it is computed in closed form without sampling.
    """
    size = topology.size
    product = np.eye(size)
    errors = [1.0]
    for round_number in range(num_rounds):
        product = topology.mixing_matrix(round_number) @ product
        to_debiased = product / product.sum(axis=1, keepdims=True)  # Every weight w starts at 1.
        # The error is measured from the initial mean, with E ||A x||^2 = ||A||_F^2 and ||I - 1 1^T / n||_F^2 = n - 1.
        errors.append(float(np.linalg.norm(to_debiased - 1 / size)) / max(size - 1, 1) ** 0.5)
    return errors


def product_of_rounds(topology: Topology, first_round: int, num_rounds: int) -> NDArray[np.float64]:
    """Returns P(first + num - 1) ... P(first + 1) P(first)."""
    product: NDArray[np.float64] = np.eye(topology.size)
    for round_number in range(first_round, first_round + num_rounds):
        product = topology.mixing_matrix(round_number) @ product
    return product


def second_singular_value(topology: Topology, first_round: int, num_rounds: int) -> float:
    """Returns the second-largest singular value of `product_of_rounds`, or 0 for one rank.

    For doubly stochastic matrices, this is the worst-case factor by which these rounds multiply the consensus distance.
    """
    values = np.linalg.svd(product_of_rounds(topology, first_round, num_rounds), compute_uv=False)
    return float(max(values[1:], default=0.0))


def spectral_gap(topology: Topology, first_round: int, num_rounds: int) -> float:
    """Returns 1 - |lambda_2|^(1 / num_rounds), for the second-largest eigenvalue of `product_of_rounds`."""
    moduli = np.sort(np.abs(np.linalg.eigvals(product_of_rounds(topology, first_round, num_rounds))))
    # The root would make a rounding error look like a real eigenvalue.
    return float(1 - round(max(moduli[:-1], default=0.0), 13) ** (1 / num_rounds))


def usual_rounds(topology: Topology) -> range:
    """Returns one period of the graph's rounds, or log2 of its size if it has no period."""
    first = topology.num_initial_rounds
    return range(first, first + (topology.period or max((topology.size - 1).bit_length(), 1)))


def describe(graph: str | EdgeList, topology: Topology) -> str:
    """Returns a line with a graph's direction, edges and spectral gap, and with the way in which its file was read."""
    rounds = usual_rounds(topology)
    ranks = range(topology.size)
    edges = {(rank, to) for rank in ranks for to in topology.out_neighbours(rank, rounds.start)}
    if isinstance(graph, EdgeList):
        name, is_directed, remarks = graph.name, graph.is_directed, graph.remarks
    else:
        name, is_directed, remarks = graph, any((to, rank) not in edges for rank, to in edges), ()
    count = len(edges) if is_directed else len(edges) // 2
    facts = [f"{topology.size} nodes", f"{count} edge{'s' * (count != 1)}"]
    if topology.period != 1:
        facts[1] += " that change with the round" if count != 1 else " that changes with the round"
    if topology.size <= _MAX_SIZE_FOR_GAP:
        facts.append(f"a spectral gap of {spectral_gap(topology, rounds.start, len(rounds)):.4g}")
    direction = "directed" if is_directed else "undirected"
    return ". ".join([f"the graph {name} is {direction}, with {listed(facts, 'and')}", *remarks])
