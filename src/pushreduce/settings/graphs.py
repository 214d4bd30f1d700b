"""The values of `--graph`: the names of the built-in graphs, and edge lists in files as networkx writes them."""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property

from pushreduce.settings.section import SettingsError
from pushreduce.settings.spelling import meant_name
from pushreduce.settings.text_file import read_small_text

EXPONENTIAL_GRAPHS = ("exponential", "n-peer-exponential", "alternating-exponential")
"""The graphs on which a rank may have one or two peers in a round."""
FIXED_UNDIRECTED_GRAPHS = ("undirected-ring", "chain", "star", "torus", "complete")
GRAPHS = (*EXPONENTIAL_GRAPHS, "bipartite-exponential", "random", "ring", *FIXED_UNDIRECTED_GRAPHS)

_MAX_BYTES = 4 << 20
_ROUNDING = 1e-6
_EDGE = re.compile(r"([0-9]{1,9})\s+([0-9]{1,9})(?:\s+(\{.*\}|\S+))?")
# networkx writes NumPy's numbers as np.float64(0.25).
_WEIGHT = re.compile(r"""['"]weight['"]\s*:\s*(?:np\.\w+\()?([^,)}]*)""")

type Edge = tuple[int, int]


@dataclass(frozen=True)
class EdgeList:
    """A graph that is the same in every round. Its nodes are the workers 0 to `size` - 1."""

    name: str
    size: int
    is_directed: bool
    weights: dict[Edge, float | None]
    """The given weight of each edge (sender, receiver), if any. An undirected edge appears in both directions."""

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
        text = read_small_text(word, max_bytes=_MAX_BYTES)
    except OSError as error:
        raise SettingsError(
            f"the graph {word} is no readable file ({error.strerror}): give an edge list that every host has, or one "
            f"of {', '.join(GRAPHS)}"
        ) from error
    except ValueError as error:
        raise SettingsError(str(error)) from error
    is_directed, weights = _parse(word, text)
    size = _count_nodes(word, weights)
    _check_connected(word, weights, size)
    _check_weights(word, weights)
    return EdgeList(word, size, is_directed, {(u, v): weight for (u, v), weight in weights.items() if u != v})


def _parse(path: str, text: str) -> tuple[bool, dict[Edge, float | None]]:
    """Returns whether the graph is directed, and its weights as in `EdgeList`, but with the self-loops."""
    lines = [line.strip() for line in text.split("\n")]
    is_directed = any(re.fullmatch(r"#\s*directed", line, re.IGNORECASE) for line in lines)
    weights: dict[Edge, float | None] = {}
    for number, line in enumerate(lines, start=1):
        where = f"{path}, line {number}"
        if not is_directed and re.match(r"#\s*directed", line, re.IGNORECASE):
            raise SettingsError(f"{where}: write only `# directed` for a directed graph, or remove the line")
        if not (content := line.partition("#")[0].strip()):
            continue
        # An attribute, such as a colour, may contain the character that starts a comment.
        if not (edge := _EDGE.fullmatch(content) or _EDGE.fullmatch(line)):
            raise SettingsError(
                f"{where}: {line[:60]!r} is no edge: write two ranks and an optional weight with spaces between them, "
                "as in `0 1 0.25`. networkx numbers other nodes with convert_node_labels_to_integers"
            )
        u, v = int(edge[1]), int(edge[2])
        if (u, v) in weights:
            remedy = "" if is_directed else ", or add the line `# directed` if edges have a direction"
            raise SettingsError(f"{where}: the edge {u} {v} is listed twice: remove one{remedy}")
        weights[u, v] = _weight(where, edge[3])
        if not is_directed:
            weights[v, u] = weights[u, v]
    return is_directed, weights


def _weight(where: str, data: str | None) -> float | None:
    """Returns the weight in what follows the two nodes, which is nothing, a number or a dictionary of attributes."""
    if data is not None and data.startswith("{"):
        data = found[1] if (found := _WEIGHT.search(data)) else None
    if data is None:
        return None
    try:
        weight = float(data)
    except ValueError as error:
        raise SettingsError(f"{where}: the weight {data[:30]!r} is no number: write it like 0.25") from error
    if not 0 < weight < 1:
        raise SettingsError(
            f"{where}: the weight is {weight:g}, but it is the share that a worker sends along the edge: give a number "
            "between 0 and 1, or write the file without weights (data=False)"
        )
    return weight


def _count_nodes(path: str, edges: Iterable[Edge]) -> int:
    nodes = {node for edge in edges for node in edge}
    if not nodes:
        raise SettingsError(f"{path} has no edges: write one on each line, as in `0 1`")
    if missing := set(range(len(nodes))) - nodes:
        raise SettingsError(
            f"{path} has no edge of node {min(missing)}, so it is not connected: number the workers from 0 without "
            "gaps, and give each an edge"
        )
    return len(nodes)


def _check_connected(path: str, weights: dict[Edge, float | None], size: int) -> None:
    """Raises SettingsError unless a path leads from node 0 to every node, and back."""
    for edges, way in (
        (list(weights), "from node 0 to node {}"),
        ([(v, u) for u, v in weights], "from node {} to node 0"),
    ):
        following = defaultdict(set)
        for u, v in edges:
            following[u].add(v)
        reached, newest = {0}, {0}
        while newest:
            newest = {v for u in newest for v in following[u]} - reached
            reached |= newest
        if missing := set(range(size)) - reached:
            raise SettingsError(
                f"{path} is not connected, because no path leads {way.format(min(missing))}: add an edge"
            )


def _check_weights(path: str, weights: dict[Edge, float | None]) -> None:
    """Raises SettingsError unless there are no weights, or every node keeps a share, which a self-loop may state."""
    if all(weight is None for weight in weights.values()):
        return
    sent: dict[int, float] = defaultdict(float)
    for (u, v), weight in weights.items():
        if weight is None:
            raise SettingsError(f"{path} has no weight for the edge {u} {v}: give all edges one, or none")
        sent[u] += weight if u != v else 0.0
    for node, total in sent.items():
        if total > 1 - _ROUNDING:
            raise SettingsError(
                f"{path}: the weights of the edges from node {node} sum to {total:g}, but a worker must keep a share: "
                "scale them to a sum below 1, or write the file without weights (data=False)"
            )
        if (kept := weights.get((node, node))) is not None and abs(kept + total - 1) > _ROUNDING:
            raise SettingsError(
                f"{path}: the weights of the edges from node {node} sum to {kept + total:.7g} with its self-loop: make "
                "that 1, or remove the self-loop"
            )
