"""The communication graphs of gossip, which give each rank's senders, receivers and shares in each round.

This is pure arithmetic, shared by the algorithms, the mailbox and the oracles. The rounds of sending are counted
from 0 on all ranks. Steps in which an algorithm all-reduces gradients and pushes nothing are not counted.
`mixing.py` measures how fast a graph mixes.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from pushreduce.settings.graphs import GRAPHS, Edge, EdgeList

Hops = tuple[int, ...]

# This covers the rounds that tau and the mailbox's grants span. One round of 1024 ranks takes about 80 kB.
_NUM_CACHED_ROUNDS = 32


class Topology(ABC):
    """A directed graph over `size` ranks that may change from round to round. It is the same on all ranks.

    It has no self-loops and no duplicate edges. In every round, j is an out-neighbour of i if and only if i is an
    in-neighbour of j.
    """

    size: int
    is_doubly_stochastic = True
    """Whether every rank receives as much as it sends, so that mixing needs no PushSum weight."""
    max_in_degree: int
    """The largest number of in-neighbours of any rank in any round."""
    period: int | None = None
    """The number of rounds after which the sequence of graphs repeats, or None if it never does."""
    num_initial_rounds = 0
    """The number of rounds before the periodic sequence starts."""

    @abstractmethod
    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        """Returns the ranks that `rank` sends to in this round."""

    @abstractmethod
    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        """Returns the ranks that send to `rank` in this round, in a fixed order."""

    def largest_share(self, rank: int, round_number: int) -> float:
        """Returns the largest share of its values that `rank` sends to one out-neighbour in this round."""
        return 1 / (1 + len(self.out_neighbours(rank, round_number)))

    def relative_share(self, sender: int, receiver: int) -> float:
        """Returns the share that travels along an edge, as a fraction of the sender's `largest_share`."""
        return 1.0

    def weight(self, sender: int, receiver: int, round_number: int) -> float:
        """Returns the entry of `mixing_matrix` for an edge, or the share that a rank keeps if it is both ends."""
        if sender != receiver:
            return self.largest_share(sender, round_number) * self.relative_share(sender, receiver)
        return 1 - sum(
            self.weight(sender, to, round_number) for to in self.out_neighbours(sender, round_number)
        )

    def mixing_matrix(self, round_number: int) -> NDArray[np.float64]:
        """Returns the round's column-stochastic matrix P, as float64 [size, size]. Without delays, x <- P x.

        Column i describes how rank i distributes its mass. It keeps what it does not send.
        """
        matrix = np.zeros((self.size, self.size))
        for rank in range(self.size):
            largest = self.largest_share(rank, round_number)
            for to in self.out_neighbours(rank, round_number):
                matrix[to, rank] = largest * self.relative_share(rank, to)
        np.fill_diagonal(matrix, 1 - matrix.sum(axis=0))
        return matrix

    def require_doubly_stochastic(self, alternative: str) -> None:
        """Raises ValueError if plain averaging on this graph would not conserve the mean.

        Args:
            alternative: the remedy for a user who wants to keep the graph.
        """
        if not self.is_doubly_stochastic:
            raise ValueError(
                "this algorithm needs doubly stochastic weights, but some workers of the directed graph receive more "
                f"than they send: balance the weights, make the graph undirected, or {alternative}"
            )


def build_topology(
    graph: str | EdgeList, size: int, *, num_peers: int = 1, two_peer_rounds: int = 0, seed: int = 0
) -> Topology:
    """Builds the topology of a run. With a single rank, every graph is empty.

    Args:
        graph: one of `GRAPHS`, or the content of a file.
        size: the number of ranks, at least 1.
        num_peers: 1 or 2 out-neighbours per round. Only the directed exponential graphs support 2, and two ranks still
            have one each.
        two_peer_rounds: the number of initial rounds with 2 peers. It needs one of those graphs and `num_peers=1`.
        seed: the non-negative seed of "random", which must be the same on all ranks. The other graphs ignore it.

    Raises:
        ValueError: if the graph is unknown or has another size, a number is out of range, or the arguments
            contradict each other.
    """
    edges = None
    if isinstance(graph, EdgeList):
        edges, graph = graph, graph.name
    elif graph not in GRAPHS:
        raise ValueError(f"unknown graph {graph!r}: choose one of {', '.join(GRAPHS)}")
    if size < 1:
        raise ValueError(f"a graph cannot have {size} ranks: there must be at least 1")
    if num_peers not in (1, 2):
        raise ValueError(f"num_peers {num_peers} is not supported: choose 1 or 2")
    if num_peers == 2 and graph not in _HOPS_OF_GRAPH:
        raise ValueError(f"num_peers 2 needs graph exponential; {graph} fixes its own number of peers")
    if two_peer_rounds < 0:
        raise ValueError(f"two_peer_rounds {two_peer_rounds} is negative: give 0 or more")
    if two_peer_rounds and graph not in _HOPS_OF_GRAPH:
        raise ValueError(f"two_peer_rounds needs graph exponential; {graph} fixes its own number of peers")
    if two_peer_rounds and num_peers == 2:
        raise ValueError("two_peer_rounds needs num_peers 1; with num_peers 2 every round has two already")
    if seed < 0:
        raise ValueError(f"seed {seed} is negative: give 0 or more")
    if edges is not None and edges.size != size:
        raise ValueError(
            f"the graph {graph} has {edges.size} nodes, but the number of workers is {size}: give a graph with one "
            "node for each worker"
        )

    if size == 1:
        return Circulant(1, [()])
    if edges is not None:
        return FixedGraph(edges)
    if graph in _EDGES_OF_GRAPH:
        pairs = [(u, v) for u, v in _EDGES_OF_GRAPH[graph](size) if u != v]
        return FixedGraph(EdgeList(graph, size, False, dict.fromkeys([*pairs, *((v, u) for u, v in pairs)])))
    if graph in _HOPS_OF_GRAPH:
        hops = _HOPS_OF_GRAPH[graph]
        later = Circulant(size, hops(size, num_peers))
        if two_peer_rounds:
            return Switched(Circulant(size, hops(size, 2)), two_peer_rounds, later)
        return later
    if graph == "bipartite-exponential":
        return BipartiteExponential(size)
    if graph == "ring":
        return Circulant(size, [(1,)])
    if graph == "undirected-ring":
        return Circulant(size, [(1, size - 1) if size > 2 else (1,)])
    if graph == "complete":
        return Circulant(size, [tuple(range(1, size))])
    return RandomPermutation(size, seed)


def _torus_edges(size: int) -> list[Edge]:
    """Returns the edges of the most nearly square grid that wraps around. For a prime size, that is a ring."""
    width = size // max(rows for rows in range(1, math.isqrt(size) + 1) if size % rows == 0)
    in_rows = [(rank, rank - rank % width + (rank + 1) % width) for rank in range(size)]
    return in_rows + [(rank, (rank + width) % size) for rank in range(size)]


_EDGES_OF_GRAPH: dict[str, Callable[[int], list[Edge]]] = {
    "chain": lambda size: [(rank - 1, rank) for rank in range(1, size)],
    "star": lambda size: [(0, rank) for rank in range(1, size)],
    "torus": _torus_edges,
}


def exponential_hops(size: int, num_peers: int) -> list[Hops]:
    """Returns one period of the hops 2^0, 2^1, ... 2^floor(log2(size - 1)), taken `num_peers` per round.

    With one peer and three hops, the rounds are 1 | 2 | 4. With two peers, they are 1, 2 | 4, 8 for four hops and 1, 2
    | 4, 1 | 2, 4 for three. Two ranks have only one hop.
    """
    num_hops = (size - 1).bit_length()
    num_peers = min(num_peers, num_hops)
    rounds: list[Hops] = []
    for first in range(0, num_hops * num_peers, num_peers):
        hops = tuple(1 << (exponent % num_hops) for exponent in range(first, first + num_peers))
        if hops in rounds:
            break
        rounds.append(hops)
    return rounds


def _n_peer_hops(size: int, num_peers: int) -> list[Hops]:
    """Returns one period of the hops 1, 2 | 3, 6 | 9, 18 | ... for two peers, or of 1 | 2 | 4 | ... for one."""
    rounds: list[Hops] = []
    unit = 1
    while unit < size:
        rounds.append(_to_other_ranks(size, [unit * (peer + 1) for peer in range(num_peers)]))
        unit *= num_peers + 1
    return rounds


def _alternating_hops(size: int, num_peers: int) -> list[Hops]:
    """Returns one period of the hops +1, -1, +2, -2, +4, ..., taken `num_peers` per round."""
    hops = [sign * hop for (hop,) in exponential_hops(size, 1) for sign in (1, -1)]
    return [
        _to_other_ranks(size, hops[first : first + num_peers]) for first in range(0, len(hops), num_peers)
    ]


def _to_other_ranks(size: int, hops: list[int]) -> Hops:
    """Returns the hops modulo `size`, without those that lead back to the sender or repeat a receiver."""
    return tuple(dict.fromkeys(hop % size for hop in hops if hop % size))


_HOPS_OF_GRAPH = {
    "exponential": exponential_hops,
    "n-peer-exponential": _n_peer_hops,
    "alternating-exponential": _alternating_hops,
}


class Circulant(Topology):
    """A graph in which every rank i sends to i + h (mod size), for each hop h of the round.

    All mixing matrices are doubly stochastic, so the PushSum weight w stays 1 if no message is delayed.

    Args:
        size: the number of ranks.
        hops_by_round: the hops of each round of one period. A round's hops are distinct and lie in [1, size - 1].
    """

    def __init__(self, size: int, hops_by_round: list[Hops]) -> None:
        assert hops_by_round
        for hops in hops_by_round:
            assert len(set(hops)) == len(hops), hops
            assert all(0 < hop < size for hop in hops), hops
        self.size = size
        self._hops_by_round = hops_by_round
        self.max_in_degree = max(map(len, hops_by_round))
        self.period = len(hops_by_round)

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return tuple((rank + hop) % self.size for hop in self._hops(round_number))

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return tuple((rank - hop) % self.size for hop in self._hops(round_number))

    def _hops(self, round_number: int) -> Hops:
        return self._hops_by_round[round_number % len(self._hops_by_round)]


class FixedGraph(Topology):
    """A graph with the same edges in every round, and with shares that may differ from edge to edge.

    Without given weights, an undirected graph gets Metropolis weights, which are doubly stochastic for any degrees. On
    a directed one, a rank divides its values equally among itself and its out-neighbours.
    """

    def __init__(self, edges: EdgeList) -> None:
        self.size = edges.size
        self.edges = edges
        self._receivers: list[list[int]] = [[] for _ in range(self.size)]
        self._senders: list[list[int]] = [[] for _ in range(self.size)]
        for sender, receiver in sorted(edges.weights):
            self._receivers[sender].append(receiver)
            self._senders[receiver].append(sender)
        self.max_in_degree = max(map(len, self._senders))
        self.period = 1
        self._shares = {edge: given or self._default_share(*edge) for edge, given in edges.weights.items()}
        sent = [[self._shares[rank, to] for to in self._receivers[rank]] for rank in range(self.size)]
        received = [[self._shares[by, rank] for by in self._senders[rank]] for rank in range(self.size)]
        self._largest = [max(shares) for shares in sent]
        self.is_doubly_stochastic = np.allclose(
            list(map(sum, sent)), list(map(sum, received)), rtol=0, atol=1e-13
        )

    def _default_share(self, sender: int, receiver: int) -> float:
        ends = [sender] if self.edges.is_directed else [sender, receiver]
        return 1 / (1 + max(len(self._receivers[end]) for end in ends))

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return tuple(self._receivers[rank])

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return tuple(self._senders[rank])

    def largest_share(self, rank: int, round_number: int) -> float:
        return self._largest[rank]

    def relative_share(self, sender: int, receiver: int) -> float:
        return self._shares[sender, receiver] / self._largest[sender]


class BipartiteExponential(Topology):
    """A graph of pairs: each even rank i exchanges with i + h (mod size), for h = 1, 3, 7, ... 2^k - 1 in turn.

    The hops go up to the number of ranks minus one. Every mixing matrix is symmetric. The differences between the hops
    double from round to round, so 2^k ranks reach exact consensus after the k rounds of a period.

    With an odd number of ranks, the rank that would be paired with the missing rank `size` has no partner. That is
    always an even rank, because there is one more of those, and it is a different one in each round of a period.
    """

    period: int

    def __init__(self, size: int) -> None:
        assert size > 1
        self.size = size
        self._even_size = size + size % 2
        self.max_in_degree = 1
        self.period = self._even_size.bit_length() - 1

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        hop = (2 << (round_number % self.period)) - 1
        partner = (rank + (hop if rank % 2 == 0 else -hop)) % self._even_size
        return (partner,) if partner < self.size else ()

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return self.out_neighbours(rank, round_number)


class RandomPermutation(Topology):
    """A graph that is a new permutation in each round, drawn uniformly from those without fixed points.

    The permutation depends only on the seed and the round. Ranks therefore need not draw in lockstep, and a resumed run
    uses the same graphs as an uninterrupted one.
    """

    def __init__(self, size: int, seed: int) -> None:
        assert size > 1
        self.size = size
        self._seed = seed
        self._permutations = lru_cache(_NUM_CACHED_ROUNDS)(self._draw)
        self.max_in_degree = 1

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return (self._permutations(round_number)[0][rank],)

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return (self._permutations(round_number)[1][rank],)

    def _draw(self, round_number: int) -> tuple[list[int], list[int]]:
        """Returns the receiver of each rank and the sender to each rank."""
        # The round sets the counter's highest word and draws advance the lowest, so the streams cannot overlap. NumPy
        # guarantees the same raw numbers in all versions, but not the same Generator.permutation, so we sort those.
        generator = np.random.Philox(key=self._seed, counter=[0, 0, 0, round_number])
        ranks = np.arange(self.size)
        while True:  # This takes e = 2.7 draws on average.
            receivers = np.argsort(generator.random_raw(self.size), kind="stable")
            if not np.any(receivers == ranks):
                return receivers.tolist(), np.argsort(receivers).tolist()


class Switched(Topology):
    """A topology that switches from one graph to another after the first rounds. Both get the absolute round number."""

    def __init__(self, first: Topology, num_first_rounds: int, later: Topology) -> None:
        assert first.size == later.size
        self.size = first.size
        self._first = first
        self._later = later
        self.max_in_degree = max(first.max_in_degree, later.max_in_degree)
        self.period = later.period
        self.num_initial_rounds = num_first_rounds

    def out_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return self._at(round_number).out_neighbours(rank, round_number)

    def in_neighbours(self, rank: int, round_number: int) -> tuple[int, ...]:
        return self._at(round_number).in_neighbours(rank, round_number)

    def _at(self, round_number: int) -> Topology:
        return self._first if round_number < self.num_initial_rounds else self._later
