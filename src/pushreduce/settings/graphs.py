"""The values of `--graph`: the names of the built-in graphs, and the graphs in edge lists."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

from pushreduce.settings.edge_table import EdgeTable, Node, read_edge_table
from pushreduce.settings.error_text import listed_up_to
from pushreduce.settings.section import SettingsError
from pushreduce.settings.spelling import meant_name

EXPONENTIAL_GRAPHS = ("exponential", "n-peer-exponential", "alternating-exponential")
"""The graphs on which a rank may have one or two peers in a round."""
FIXED_UNDIRECTED_GRAPHS = ("undirected-ring", "chain", "star", "torus", "complete")
GRAPHS = (*EXPONENTIAL_GRAPHS, "bipartite-exponential", "random", "ring", *FIXED_UNDIRECTED_GRAPHS)

_ROUNDING = 1e-6
_NUM_SHOWN_NODES = 4

type Edge = tuple[int, int]


@dataclass(frozen=True)
class EdgeList:
    """A graph that is the same in every round. Its nodes are the workers 0 to `size` - 1."""

    name: str
    size: int
    is_directed: bool
    weights: dict[Edge, float | None]
    """The given weight of each edge (sender, receiver), if any. An undirected edge appears in both directions."""
    remarks: tuple[str, ...] = ()
    """Sentences about what the file has left open, and how that has been decided."""

    @cached_property
    def checksum(self) -> str:
        """A digest of the graph, which does not depend on the order of the lines or on the way they are written."""
        return hashlib.sha256(repr((self.is_directed, sorted(self.weights.items()))).encode()).hexdigest()[
            :12
        ]


def named_or_read(word: str) -> str | EdgeList:
    """Returns the one of `GRAPHS` that `word` names, or else the graph in that file.

    Raises:
        SettingsError: if the file cannot be read or is no edge list, if its graph is not connected, or if its weights
            are no shares.
    """
    if (name := meant_name(word, GRAPHS)) in GRAPHS:
        return str(name)
    try:
        table = read_edge_table(word)
    except OSError as error:
        raise SettingsError(
            f"the graph {word} is no readable file ({error.strerror}): give an edge list that every host has, or one "
            f"of {', '.join(GRAPHS)}"
        ) from error
    nodes = table.nodes
    listed_weights = _weights_in(word, table)
    is_directed = (
        _is_directed(word, listed_weights, nodes) if table.is_directed is None else table.is_directed
    )
    weights = listed_weights if is_directed else _in_both_directions(word, listed_weights, nodes)
    if gap := _missing_path(weights, nodes):
        raise SettingsError(f"{word} is not connected, because no path leads {gap}: add an edge")
    _check_weights(word, weights, nodes)
    remarks = []
    is_one_way = len(listed_weights) < len(weights)
    if table.is_directed is None and is_one_way and not _missing_path(listed_weights, nodes):
        remarks.append("The file could also hold a directed graph: add the line `# directed` if it does")
    if nodes != list(range(len(nodes))):
        shown = listed_up_to(_NUM_SHOWN_NODES, [str(node) for node in nodes])
        remarks.append(f"Workers 0 to {len(nodes) - 1} are the nodes {shown}")
    if table.ignored_columns:
        remarks.append(f"These columns are ignored: {', '.join(table.ignored_columns)}")
    edges = {(u, v): weight for (u, v), weight in weights.items() if u != v}
    return EdgeList(word, len(nodes), is_directed, edges, tuple(remarks))


def _weights_in(path: str, table: EdgeTable) -> dict[Edge, float | None]:
    """Returns the weights of the edges as they are listed, with the self-loops."""
    ranks = {node: rank for rank, node in enumerate(table.nodes)}
    is_adjacency = all(row.weight == 1 for row in table.rows)
    weights: dict[Edge, float | None] = {}
    for row in table.rows:
        weight = None if is_adjacency else row.weight
        if weight is not None and not 0 < weight < 1:
            raise SettingsError(
                f"{path}, line {row.line}: the weight is {weight:g}, but it is the share that a worker sends along the "
                "edge: give a number between 0 and 1, or write the file without weights (data=False in networkx)"
            )
        if weights.setdefault((ranks[row.source], ranks[row.target]), weight) != weight:
            raise SettingsError(
                f"{path}, line {row.line}: the edge {row.source} {row.target} has had another weight: remove one"
            )
    return weights


def _is_directed(path: str, weights: dict[Edge, float | None], nodes: Sequence[Node]) -> bool:
    """Returns whether the edges of a file without a mark show a direction."""
    both_ways = [(u, v) for u, v in weights if u != v and (v, u) in weights]
    one_way = [(u, v) for u, v in weights if (v, u) not in weights]
    if any(weights[u, v] != weights[v, u] for u, v in both_ways):
        return True
    if both_ways and one_way:
        twice, once = (f"{nodes[u]} {nodes[v]}" for u, v in (both_ways[0], one_way[0]))
        raise SettingsError(
            f"{path} lists the edge {twice} in both directions, but {once} in only one: add the line `# directed` or "
            "`# undirected`"
        )
    return False


def _in_both_directions(
    path: str, weights: dict[Edge, float | None], nodes: Sequence[Node]
) -> dict[Edge, float | None]:
    for (u, v), weight in weights.items():
        if weights.get((v, u), weight) != weight:
            raise SettingsError(
                f"{path} is undirected, but the edge {nodes[u]} {nodes[v]} has another weight in each direction: "
                "remove one, or mark the file as `# directed`"
            )
    return weights | {(v, u): weight for (u, v), weight in weights.items()}


def _missing_path(edges: Iterable[Edge], nodes: Sequence[Node]) -> str:
    """Returns words such as "from node 0 to node 3" unless a path leads from the first node to every node, and back."""
    for is_forward in True, False:
        following = defaultdict(set)
        for edge in edges:
            u, v = edge if is_forward else edge[::-1]
            following[u].add(v)
        reached, newest = {0}, {0}
        while newest:
            newest = {v for u in newest for v in following[u]} - reached
            reached |= newest
        if missing := set(range(len(nodes))) - reached:
            ends = nodes[0], nodes[min(missing)]
            return "from node {} to node {}".format(*(ends if is_forward else ends[::-1]))
    return ""


def _check_weights(path: str, weights: dict[Edge, float | None], nodes: Sequence[Node]) -> None:
    """Raises SettingsError unless there are no weights, or every node keeps a share, which a self-loop may state."""
    if all(weight is None for weight in weights.values()):
        return
    sent: dict[int, float] = defaultdict(float)
    for (u, v), weight in weights.items():
        if weight is None:
            raise SettingsError(
                f"{path} has no weight for the edge {nodes[u]} {nodes[v]}: give all edges one, or none"
            )
        sent[u] += weight if u != v else 0.0
    for node, total in sent.items():
        if total > 1 - _ROUNDING:
            raise SettingsError(
                f"{path}: the weights of the edges from node {nodes[node]} sum to {total:g}, but a worker must keep a "
                "share: scale them to a sum below 1, or write the file without weights (data=False in networkx)"
            )
        if (kept := weights.get((node, node))) is not None and abs(kept + total - 1) > _ROUNDING:
            raise SettingsError(
                f"{path}: the weights of the edges from node {nodes[node]} sum to {kept + total:.7g} with its "
                "self-loop: make that 1, or remove the self-loop"
            )
