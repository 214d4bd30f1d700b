"""The state that a host's training thread shares with its background thread."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from pushreduce.algorithms.streaming.fragment import Offer
from pushreduce.algorithms.worker.membership.ledger import Header, Version
from pushreduce.algorithms.worker.membership.shared_model import SharedModel


class Contribution(NamedTuple):
    """A host's input to the next round of one fragment."""

    fragment_index: int
    offer: Offer | None
    """The fragment's snapshot, or None if the host has taken no step since it last offered this fragment."""
    counts: Mapping[str, Any]
    """The fields of the header that carries it."""
    check: Callable[[], None]
    """A function that raises FloatingPointError if the offer is not finite. It waits for a GPU."""


class ReserveSeconds(NamedTuple):
    """The time for which a host keeps batches in reserve."""

    needed: float = 0.0
    """The time until more batches arrive."""
    spare: float = 0.0
    """The further time in case of an outage."""


@dataclass
class Channel:
    """The shared state of the two threads. They hold `lock` for anything but a single field."""

    model: SharedModel
    own: Header
    """The fields of the next header that do not belong to a contribution."""
    buffers: bytes = b""
    """The model's buffers, which a recovering host receives after its last piece."""
    contribution: Contribution | None = None
    """The contribution that waits to be committed."""
    released: frozenset[int] = frozenset()
    """The batches that the host has given up, until a round has freed them."""
    generation: int = 0
    """A counter of restarts. When it grows, training drops its uncommitted steps and its batches."""
    replaced: Version | None = None
    """The version of the parameters, if `model` lacks some of its samples, so that training has to save them first."""
    num_rejected: int = 0
    """The number of this host's changes that were rejected."""
    is_ready: bool = False
    """Whether `model` is that of the job."""
    polled_at: float = 0.0
    """The time at which training last looked at this state."""
    is_stepping: bool = False
    """Whether an offer can be expected soon."""
    is_waiting: bool = False
    """Whether training cannot go on without a further round."""
    headers: Mapping[str, Header] = field(default_factory=dict)
    """The headers of the last committed round, by the hosts' names."""
    reserve_seconds: ReserveSeconds = field(default_factory=ReserveSeconds)
    error: BaseException | None = None
    lock: Any = field(default_factory=threading.Lock)

    def update_header(self, **fields: Any) -> None:
        """Replaces fields of `own`. Only the training thread calls it."""
        self.own = self.own._replace(**fields)
