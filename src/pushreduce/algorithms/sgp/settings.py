"""The settings of SGP."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from pushreduce.algorithms.base.shared_settings import (
    ALLREDUCE_WARMUP_STEPS,
    STALENESS,
    GraphSettings,
    WireSettings,
)
from pushreduce.compression.setting import SIXTEEN_BITS
from pushreduce.settings.graphs import EXPONENTIAL_GRAPHS, GRAPHS
from pushreduce.settings.section import Alias, OnlyWith, SettingsError


@dataclass(frozen=True)
class SGPSettings(WireSettings, GraphSettings):
    """SGP, Stochastic Gradient Push (`--algorithm sgp`)."""

    tau: int = 0
    """The paper's name for --staleness: the number of rounds by which a message may be delayed. 0 is synchronous SGP.
    1 or more is Overlap SGP (OSGP), which sends every tau rounds.
    """
    num_peers: int = 1
    """The number of peers that a rank sends to in a round of a directed exponential graph, 1 or 2."""
    two_peer_rounds: int = 0
    """The number of initial sending rounds of a directed exponential graph that have 2 peers instead of 1."""
    average_rounds: int = 0
    """The number of initial steps that average gradients over all ranks and send no PushSum messages."""
    momentum_correction: float = 0.0
    """The fraction of gossip's change to the weights that is also applied to the momentum. The paper uses 0."""
    biased: bool = False
    """Take the gradient at x instead of x / w. This is an ablation, because with overlap x is the wrong point."""
    slot_patience_seconds: float | None = None
    """The time for which a worker waits for a slow receiver. It then keeps its share instead of sending it, unless it
    already holds more than its part. With 0 it does not wait. By default it waits indefinitely.
    """
    send_ahead: bool = False
    """With --tau 1, overlap as the SGP authors' code does: send before each step, and add the peers' messages after
    it. Unlike the order of the paper's equations, this does not depend on when a message arrives.
    """

    ALIASES = (Alias(STALENESS, "tau"), Alias(ALLREDUCE_WARMUP_STEPS, "average_rounds", hides_setting=True))
    INTERVALS: ClassVar[dict[str, str]] = {
        "tau": "[0, inf)",
        "num_peers": "[1, 2]",
        "two_peer_rounds": "[0, inf)",
        "average_rounds": "[0, inf)",
        "momentum_correction": "[0, 1)",
        "slot_patience_seconds": "[0, inf)",
    }
    ONLY_WITH = (OnlyWith(("num_peers", "two_peer_rounds"), "graph", (*EXPONENTIAL_GRAPHS, None)),)

    def __post_init__(self) -> None:
        if self.is_compressed and self.chosen_compression.name not in SIXTEEN_BITS:
            raise SettingsError(
                f"--compression {self.compression} suits gradients and differences, but SGP sends shares of the "
                "weights themselves: give bfloat16 or float16, or choose another algorithm"
            )

    @property
    def message_dtype(self) -> str:
        """The precision of PushSum's messages, which is "full" or the name of a 16-bit type."""
        return self.chosen_compression.name if self.is_compressed else "full"

    @property
    def default_graph(self) -> str:
        return "exponential"

    @property
    def peer_options(self) -> dict[str, int]:
        return {"num_peers": self.num_peers, "two_peer_rounds": self.two_peer_rounds}

    @property
    def num_slot_rounds(self) -> int:
        """The number of rounds that the mailbox holds, which is just enough for workers in the same round.

        A worker that is ahead has to wait before it sends. With more slots, its message would compete for the links
        with messages that other workers are waiting for, and the workers would drift apart. SGP is then slower
        if the links are the bottleneck.
        """
        return 2 if self.tau > 0 else 1

    def check(self) -> None:
        super().check()
        if self.num_peers == 2 and self.two_peer_rounds > 0:
            raise SettingsError("--two-peer-rounds has no effect with --num-peers 2: remove one of them")
        if self.send_ahead and self.tau != 1:
            raise SettingsError("--send-ahead overlaps each message with exactly one step: give --tau 1")
        if self.send_ahead and (self.biased or self.slot_patience_seconds is not None):
            other = "--biased" if self.biased else "--slot-patience-seconds"
            raise SettingsError(f"--send-ahead does not combine with {other}: remove one of them")
        if self.biased and self.tau == 0 and self.slot_patience_seconds is None and self.graph_name in GRAPHS:
            raise SettingsError("--biased has no effect in synchronous SGP, where w is always 1: add --tau 1")
