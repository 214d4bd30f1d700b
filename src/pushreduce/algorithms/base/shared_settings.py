"""Settings that several algorithms inherit, and the shared names under which they offer settings of their own."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from pushreduce.compression.setting import Compression, compression_named
from pushreduce.settings.graphs import GRAPHS, EdgeList, named_or_read
from pushreduce.settings.section import SettingsError, SharedName, SharedSection
from pushreduce.settings.spelling import meant_name

STALENESS = SharedName(
    "staleness",
    "The number of steps for which a worker may keep computing while its communication is in flight. "
    "0 means that it waits in the same step.",
)
COMPRESSION_RANK = SharedName(
    "compression_rank", "The rank of the low-rank approximation of each gradient matrix."
)
ALLREDUCE_WARMUP_STEPS = SharedName(
    "allreduce_warmup_steps", "The number of initial steps that use synchronous all-reduce SGD."
)
RESIDUAL = SharedName("residual", "The treatment of the part of a gradient that compression leaves out.")


@dataclass(frozen=True)
class GraphSettings(SharedSection):
    """The communication graph, for algorithms that gossip."""

    graph: str | None = field(default=None, kw_only=True)
    """A file with an edge list, which may be a CSV, or a name. undirected-ring, chain, star, torus and complete are
    undirected, and ring is directed. exponential, n-peer-exponential, alternating-exponential, bipartite-exponential
    and random change from round to round. The default is exponential for SGP, and otherwise undirected-ring.
    """
    graph_checksum: str | None = field(default=None, kw_only=True)
    """The checksum that the graph in the file must have. A run saves it, so that it notices a change of the file."""

    SECTION = "topology"

    @property
    def default_graph(self) -> str:
        """The name of the graph that the algorithm uses without --graph."""
        return "undirected-ring"

    @property
    def graph_name(self) -> str:
        """The one of `GRAPHS` that is chosen, or else the path of the file."""
        return str(meant_name(self.graph or self.default_graph, GRAPHS))

    @property
    def peer_options(self) -> dict[str, int]:
        """The further arguments of `build_topology`."""
        return {}

    def load_graph(self) -> str | EdgeList:
        """Returns the graph's name, or the content of its file.

        Raises:
            SettingsError: if the file holds no valid graph, or not the one of `graph_checksum`.
        """
        graph = named_or_read(self.graph_name)
        if isinstance(graph, EdgeList) and self.graph_checksum not in (None, graph.checksum):
            raise SettingsError(
                f"the graph in {self.graph} has changed since the run began: restore the file. To train on the new "
                "graph instead, add --graph-checksum None"
            )
        return graph


@dataclass(frozen=True)
class WireSettings(SharedSection):
    """The format of messages, for algorithms that can compress them."""

    compression: str | None = field(default=None, kw_only=True)
    """The format of messages: none, bfloat16, float16, 8bit, 4bit, 3bit, 2bit, 1bit (add :hadamard to rotate the values
    first), topk:0.03 (the fraction kept) or lowrank:4. What a message leaves out is added to a later one
    (error feedback), so it is not lost. SGP takes only the 16-bit formats. All-reduce also takes 8bit:factored
    down to 2bit:factored, and auto, which chooses the bits by timing steps. By default, nothing is compressed.
    """

    SECTION = "wire"
    # This lets algorithms without compression accept `--compression none`.
    FORMER_DEFAULTS: ClassVar[dict[str, object]] = {"compression": "none"}
    SENDS_BUCKETS: ClassVar[bool] = False
    """Whether the algorithm sends through `GradientBuckets`, which alone has "auto" and the factored formats."""

    @property
    def chosen_compression(self) -> Compression:
        """The compression that `compression` or a narrower setting selects.

        Raises:
            SettingsError: if `compression` is malformed, or if two settings select different ones.
        """
        chosen = {option: compression_named(name) for option, name in self._compressions_given().items()}
        if len(set(chosen.values())) > 1:
            first, *_, last = chosen
            raise SettingsError(
                f"{first} and {last} choose different formats for the same messages: keep only one of them. "
                "To change the format of a saved run, use the option that it was started with"
            )
        return next(iter(chosen.values()), Compression())

    def _compressions_given(self) -> dict[str, str]:
        """Returns the value of `compression` that each given option stands for."""
        return {} if self.compression is None else {f"--compression {self.compression}": self.compression}

    @property
    def is_compressed(self) -> bool:
        return not self.chosen_compression.is_none

    @property
    def wire_share(self) -> float:
        """The size of an element of a message, relative to a float32. For low rank, see `Compression.share_of`."""
        return self.chosen_compression.bits_per_value / 32

    def check(self) -> None:
        compression = self.chosen_compression
        # The bare section of a run belongs to no algorithm. The run also checks its algorithm's own settings.
        has_buckets = self.SENDS_BUCKETS or type(self) is WireSettings
        if (compression.is_auto or compression.is_factored) and not has_buckets:
            raise SettingsError(
                f"--compression {compression.name} works only with all-reduce SGD: choose that algorithm, or another "
                "format such as --compression 4bit"
            )
