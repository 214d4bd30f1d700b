"""The settings of D-PSGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from pushreduce.settings.section import OnlyWith, Section


@dataclass(frozen=True)
class DPSGDSettings(Section):
    """D-PSGD (`--algorithm dpsgd`)."""

    neighbours: Literal["ring", "bipartite-exponential", "complete"] = "ring"
    """The peers that a worker averages with: both neighbours on a ring, one changing partner, or all workers."""
    mixing: Literal["beside", "after"] = "beside"
    """"beside" averages the weights at which the gradient is taken, overlapped with its computation. "after" averages
    the weights after the local step.
    """
    correction: Literal["none", "d2"] = "none"
    """d2 is the D2 correction for non-IID data. Each worker remembers how averaging has moved its weights."""

    INTERVALS: ClassVar[dict[str, str]] = {}
    ONLY_WITH = (
        OnlyWith(("correction",), "mixing", ("after",)),
        OnlyWith(("correction",), "neighbours", ("ring", "complete")),
    )

    @property
    def num_slot_rounds(self) -> int:
        """The number of rounds that the mailbox holds.

        With "beside", a message is sent before the neighbours have read the previous one. Otherwise one round is
        enough, as in SGP.
        """
        return 2 if self.mixing == "beside" else 1
