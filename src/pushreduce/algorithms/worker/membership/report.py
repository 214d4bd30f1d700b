"""What the user sees of the hosts: a line for every change, and each host's state, speed and share of the work."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from pushreduce.algorithms.worker.join_facts import Split, State
from pushreduce.algorithms.worker.membership.ledger import Header, Ledger, Version, indices_in, labels_in
from pushreduce.algorithms.worker.membership.roster import Membership
from pushreduce.settings.error_text import listed, numbered

_MAX_NAMED = 8


class HostState(NamedTuple):
    label: str
    state: State
    samples_per_second: float
    """The host's speed while it does not wait."""
    num_samples: int
    """The number of the host's samples that the model contains."""
    blocked_share: float


class Report:
    """The messages and the table of hosts for the user. The background thread writes them, and training reads them."""

    def __init__(self) -> None:
        self.lines: deque[str] = deque()
        """The messages that have not been shown yet."""
        self.hosts: list[HostState] = []
        """All hosts that have been members. They have the same order on all hosts."""
        self.labels: dict[str, str] = {}
        """The labels of the last membership that has taken up its rounds, by name."""
        self._silent_since: dict[str, int] = {}
        """The job's samples when each host that is still missing fell silent, by label."""
        self._shown_groups: set[str] = set()
        self._is_minority = False

    def warn(self, text: str) -> None:
        self.lines.append(f"warning: {text}")

    def enter(
        self, membership: Membership, labels: Sequence[str], silent: Sequence[str], version: Version
    ) -> None:
        """Reports a membership. `silent` are the names of lost hosts that may still be running."""
        before = self.labels
        now = dict(zip(membership.hosts, labels, strict=True))
        self.labels = now
        self._shown_groups = set()
        missing = {before[name]: version.samples for name in silent} | self._silent_since
        self._silent_since = {label: samples for label, samples in missing.items() if label not in labels}
        text = f"membership {membership.number} has {_some(labels)}"
        if lost := [label for name, label in before.items() if name not in now]:
            text += f" and goes on without {_some(lost)}"
        if now.keys() != before.keys():
            self.lines.append(text)
            self._is_minority = len(now) <= len(lost) if silent else self._is_minority and len(now) == 1

    def warn_of_minority(self) -> None:
        """Warns once that this side of a partition may lose its steps. Call it when a round takes place."""
        if self._is_minority:
            self._is_minority = False
            self.lines.append(
                "if the others still train elsewhere, the job will go on from only one side's steps"
            )

    def split(self, version: Version) -> Split | None:
        """Returns the hosts that have fallen silent and have missed some of the training since."""
        since = {label: samples for label, samples in self._silent_since.items() if samples < version.samples}
        first = min(since.values(), default=0)
        return Split(len(since), first, version.samples - first, _some(list(since))) if since else None

    def begin_fetching(self, own: Version, best: Version, holder: str, *, has_trained: bool) -> None:
        if has_trained and own.origin != best.origin:
            self.lines.append(
                f"{holder} has brought a more advanced model of this job, with {best.samples:,} samples, which "
                f"replaces this host's with {own.samples:,}"
            )
        drops = "drops the steps that the others lack, and " if has_trained else ""
        self.lines.append(f"this host {drops}fetches the model from the other hosts")

    def show_fetched(self, share: float, is_behind: bool) -> None:
        if is_behind:
            self.warn(
                "this host's link cannot keep up with the rounds, so the transfer has begun again: start all hosts "
                "with --algorithm streaming or a larger --max-staleness"
            )
        doing = f"has {math.floor(100 * share)} % of the model" if share < 1 else "catches up with the rounds"
        self.lines.append(f"this host {doing}")

    def show_groups(self, groups: Sequence[Sequence[str]]) -> None:
        for names in sorted(set(map(_some, groups)) - self._shown_groups):
            self._shown_groups.add(names)
            self.lines.append(
                f"{names} also average among themselves, because the rounds of all hosts are long"
            )

    def warn_of_rejection(self, label: str, factor: float) -> None:
        self.warn(
            f"the change of {label} is {factor:.3g} times as large as the recent ones, so it is left out, and that "
            "host continues from the shared model"
        )

    def count(self, ledger: Ledger, headers: Mapping[str, Header]) -> None:
        """Updates `hosts` after a round."""
        names = {index: name for name, index in indices_in(ledger.labels, labels_in(headers)).items()}
        hosts = []
        for index, (label, samples) in enumerate(
            zip(numbered(ledger.labels), ledger.samples_by_host, strict=True)
        ):
            state: State = "joining" if index in names else "lost"
            if header := headers.get(names.get(index, "")):
                state = "paused" if header.is_paused else "training"
            header = header or Header(label)
            hosts.append(HostState(label, state, header.samples_per_second, samples, header.blocked_share))
        self.hosts = hosts


def _some(labels: Sequence[str]) -> str:
    return listed(numbered(sorted(labels)), "and") if len(labels) <= _MAX_NAMED else f"{len(labels)} hosts"
