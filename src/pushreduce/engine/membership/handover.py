"""What a host's training and its background thread tell each other."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pushreduce.algorithms.streaming.fragment import Offer
from pushreduce.engine.membership.ledger import Row
from pushreduce.engine.membership.shared_model import SharedModel


class Contribution(NamedTuple):
    """What a host has ready for the next round of one fragment."""

    part: int
    offer: Offer | None
    """It is None if the host has taken no step since it last offered this fragment."""
    counts: Mapping[str, Any]
    """The entries of the row that carries it."""
    check: Callable[[], None]
    """Raises FloatingPointError if the offer is not finite. It waits for a GPU."""


@dataclass
class Handover:
    """They hold `lock` for anything but a single entry."""

    model: SharedModel
    own: Row
    """The entries of the next row that do not belong to an offer."""
    buffers: bytes = b""
    """The model's buffers, which a joiner receives after its last piece."""
    offer: Contribution | None = None
    returned: frozenset[int] = frozenset()
    """The batches that the host has given up, until a round has freed them."""
    generation: int = 0
    """When it changes, the host's unsent steps and its batches are void, and training continues from `model`."""
    num_left_out: int = 0
    """How often that has happened because the host's change was far too large."""
    is_ready: bool = False
    """Whether `model` is that of the job."""
    visited_at: float = 0.0
    is_stepping: bool = False
    """Whether an offer can be expected soon."""
    is_waiting: bool = False
    """Whether training cannot go on without a further round."""
    rows: Mapping[str, Row] = field(default_factory=dict)
    """Those of the last round that was applied."""
    reserve_seconds: tuple[float, float] = (0.0, 0.0)
    """The time for which a host needs batches until more arrive, and the further time in case of an outage."""
    error: BaseException | None = None
    lock: Any = field(default_factory=threading.Lock)
