"""The settings of EASGD."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

from pushreduce.settings.section import OnlyWith, Section


@dataclass(frozen=True)
class EASGDSettings(Section):
    """Elastic Averaging SGD, called EAMSGD if it has momentum (`--algorithm easgd`)."""

    centre_update: Literal["asynchronous", "synchronous"] = "asynchronous"
    """Whether the workers update the centre one by one at their own pace, or all together with an all-reduce."""
    communication_period: int = 4
    """The number of steps between two elastic updates of a worker."""
    moving_rate: float = 0.9
    """The paper's beta, which is n times the elastic alpha. It is the fraction of the way to the workers' mean that
    the centre moves if all workers update it at once.
    """
    centre_shards: int | None = None
    """The number of ranks that each hold a shard of the centre. By default all ranks do."""

    INTERVALS: ClassVar[dict[str, str]] = {
        "communication_period": "[1, inf)",
        "moving_rate": "(0, 1]",
        "centre_shards": "[1, inf)",
    }
    ONLY_WITH = (OnlyWith(("centre_shards",), "centre_update", ("asynchronous",)),)
