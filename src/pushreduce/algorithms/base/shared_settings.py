"""Settings that several algorithms inherit, and the shared names under which they offer settings of their own."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pushreduce.settings.section import SharedName, SharedSection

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
class WireSettings(SharedSection):
    """The format of messages, for algorithms that can send them in half precision."""

    wire_dtype: Literal["full", "bfloat16", "float16"] = "full"
    """The precision of messages. The rounding error is added to a later message (error feedback), so it is not lost."""

    SECTION = "wire"

    @property
    def wire_share(self) -> float:
        """The size of an element of a message, relative to a float32."""
        return 1.0 if self.wire_dtype == "full" else 0.5
