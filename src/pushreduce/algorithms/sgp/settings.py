"""The settings of SGP."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from pushreduce.algorithms.base.shared_settings import WireSettings
from pushreduce.settings.section import OnlyWith, SettingsError


@dataclass(frozen=True)
class SGPSettings(WireSettings):
    """Stochastic Gradient Push (used by `--algorithm sgp` only)."""

    tau: int = 0
    """Rounds that a message may be late; 0: synchronous SGP, 1 or more: OSGP, sending every tau rounds."""
    graph: Literal["exponential", "bipartite-exponential", "ring", "complete", "random"] = "exponential"
    """Who sends to whom; all but ring and complete change from round to round."""
    num_peers: int = 1
    """Receivers of a rank in a round of the exponential graph, 1 or 2."""
    two_peer_rounds: int = 0
    """The first so many sending rounds of the exponential graph have 2 peers, the others 1."""
    average_rounds: int = 0
    """In the first so many rounds gradients are averaged over all ranks, as in allreduce, and nothing is sent."""
    momentum_correction: float = 0.0
    """Share of what receiving takes from a worker's way that its momentum loses, too, over the rate; 0: the paper."""
    biased: bool = False
    """Take the gradient at x instead of x / w, an ablation: with overlap that is the wrong point."""
    slot_patience_seconds: float | None = None
    """How long to wait for a slow receiver before the mass is kept (0: not at all), unless w > 1; default: for ever."""

    INTERVALS: ClassVar = {
        "tau": "[0, inf)",
        "num_peers": "[1, 2]",
        "two_peer_rounds": "[0, inf)",
        "average_rounds": "[0, inf)",
        "momentum_correction": "[0, 1)",
        "slot_patience_seconds": "[0, inf)",
    }
    ONLY_WITH = (OnlyWith(("num_peers", "two_peer_rounds"), "graph", ("exponential",)),)

    @property
    def num_slot_rounds(self) -> int:
        """Of the mailbox: no more than workers need who are as far, though one that is ahead then waits to send.

        Its message would share the links with those that others are waiting for, and workers drift apart: SGP takes
        1.25 to 1.5 times as long where links are the bottleneck (experiments/simulated_cluster).
        """
        return 2 if self.tau > 0 else 1

    def check(self) -> None:
        if self.num_peers == 2 and self.two_peer_rounds > 0:
            raise SettingsError("--two-peer-rounds has no effect with --num-peers 2: remove one of them")
        if self.biased and self.tau == 0 and self.slot_patience_seconds is None:
            raise SettingsError("--biased has no effect in synchronous SGP, where w is always 1: add --tau 1")
