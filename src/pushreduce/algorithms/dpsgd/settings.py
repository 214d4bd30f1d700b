"""The settings of D-PSGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pushreduce.algorithms.base.shared_settings import GraphSettings
from pushreduce.settings.error_text import listed
from pushreduce.settings.graphs import FIXED_UNDIRECTED_GRAPHS, EdgeList
from pushreduce.settings.section import OnlyWith, SettingsError


@dataclass(frozen=True)
class DPSGDSettings(GraphSettings):
    """D-PSGD (`--algorithm dpsgd`)."""

    neighbours: Literal["ring", "bipartite-exponential", "complete"] = "ring"
    """Another way to give three values of --graph. Here, ring stands for undirected-ring."""
    mixing: Literal["beside", "after"] = "beside"
    """"beside" averages the weights at which the gradient is taken, overlapped with its computation. "after" averages
    the weights after the local step.
    """
    correction: Literal["none", "d2"] = "none"
    """d2 is the D2 correction for non-IID data. Each worker remembers how averaging has moved its weights."""

    ONLY_WITH = (
        OnlyWith(("neighbours",), "graph", (None,)),
        OnlyWith(("correction",), "mixing", ("after",)),
        OnlyWith(("correction",), "neighbours", ("ring", "complete")),
    )

    @property
    def default_graph(self) -> str:
        return "undirected-ring" if self.neighbours == "ring" else self.neighbours

    def load_graph(self) -> str | EdgeList:
        graph = super().load_graph()
        is_symmetric = (
            not graph.is_directed if isinstance(graph, EdgeList) else graph in FIXED_UNDIRECTED_GRAPHS
        )
        if self.correction == "d2" and not is_symmetric:
            raise SettingsError(
                f"--correction d2 needs a fixed undirected graph, which {self.graph_name} is not: give an undirected "
                f"edge list, {listed(FIXED_UNDIRECTED_GRAPHS, 'or')}"
            )
        return graph

    @property
    def num_slot_rounds(self) -> int:
        """The number of rounds that the mailbox holds.

        With "beside", a message is sent before the neighbours have read the previous one. Otherwise one round is
        enough, as in SGP.
        """
        return 2 if self.mixing == "beside" else 1
