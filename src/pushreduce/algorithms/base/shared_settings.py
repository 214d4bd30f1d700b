"""Settings that several algorithms have, each one option and one section of a run (`SharedSection`)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from pushreduce.settings.section import SharedSection


@dataclass(frozen=True)
class WireSettings(SharedSection):
    """What is sent, by algorithms that can round it."""

    wire_dtype: Literal["full", "bfloat16", "float16"] = "full"
    """Precision of messages; what rounding takes from a message is kept and sent later, so that nothing is lost."""

    SECTION = "wire"

    @property
    def wire_share(self) -> float:
        """Of a float32's size."""
        return 1.0 if self.wire_dtype == "full" else 0.5
