"""What the user sees of the hosts: a line for every change, and each host's state, speed and share of the work."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from pushreduce.engine.membership.ledger import Ledger, Row, rows_by_index
from pushreduce.engine.membership.roster import Membership
from pushreduce.settings.error_text import listed

State = Literal["lost", "joining", "paused", "training"]
_MAX_NAMED = 8


class HostState(NamedTuple):
    label: str
    state: State
    samples_per_second: float
    """Its speed while it does not wait."""
    num_samples: int
    """Its samples that the model contains."""
    blocked_share: float


class Report:
    """The background thread writes it, and training reads `lines` and `hosts`."""

    def __init__(self) -> None:
        self.lines: deque[str] = deque()
        """The messages that have not been shown yet."""
        self.hosts: list[HostState] = []
        """All hosts that have been members. They have the same order on all hosts."""
        self._labels: dict[str, str] = {}

    def enter(self, membership: Membership, labels: Sequence[str], *, is_minority: bool) -> None:
        before, now = self._labels, dict(zip(membership.hosts, labels, strict=True))
        self._labels = now
        parts = [f"membership {membership.number} has {_some(labels)}"]
        if lost := [label for name, label in before.items() if name not in now]:
            parts.append(f"and goes on without {_some(lost)}")
        text = " ".join(parts)
        if is_minority and lost:
            text += ". If the others still train elsewhere, only one side's steps will be kept"
        if now.keys() != before.keys():
            self.lines.append(text)

    def begin_fetching(self, *, has_trained: bool) -> None:
        drops = "drops the steps that the others lack, and " * has_trained
        self.lines.append(f"this host {drops}fetches the model from the other hosts")

    def end_fetching(self) -> None:
        self.lines.append("this host has received the model")

    def count(self, ledger: Ledger, rows: Mapping[str, Row]) -> None:
        """Updates `hosts` after a round."""
        hosts, by_index = [], rows_by_index(ledger.labels, rows)
        for index, (label, samples) in enumerate(zip(ledger.labels, ledger.samples_by_host, strict=True)):
            row = by_index.get(index, Row(label))
            hosts.append(
                HostState(
                    label, _state_of(by_index.get(index)), row.samples_per_second, samples, row.blocked_share
                )
            )
        self.hosts = hosts


def _state_of(row: Row | None) -> State:
    if row is None:
        return "lost"
    if row.num_fetched is not None:
        return "joining"
    return "paused" if row.is_absent else "training"


def _some(labels: Sequence[str]) -> str:
    return listed(sorted(labels), "and") if len(labels) <= _MAX_NAMED else f"{len(labels)} hosts"
