"""Measures each host's speed and its share of the work between two evaluations."""

from __future__ import annotations

import math
import socket
from collections.abc import Sequence
from itertools import accumulate
from typing import NamedTuple, NotRequired, TypedDict, get_args

from pushreduce.algorithms.base.progress import Stats
from pushreduce.algorithms.worker.join_facts import State
from pushreduce.research.training.reporting.pending_losses import StepFacts

_MAX_LISTED = 8
_NOTABLE_CHANGE = 0.2
STATES = get_args(State)
"""The states that a host can be in. TensorBoard shows a state by its index."""


class HostShare(TypedDict):
    host: int
    """The host's index in `environment.json`, which is the only result that names hosts."""
    samples_per_second: float
    """The host's speed while it does not wait."""
    share_of_samples: float
    blocked_share: float
    """The share of its busiest rank's time that was spent waiting for other ranks."""
    state: NotRequired[str]
    """One of `STATES`, if the hosts come and go."""


class RankWork(NamedTuple):
    """What a rank has done between two evaluations."""

    host: str
    local_rank: int
    num_samples: int
    busy_seconds: float
    blocked_seconds: float


class WorkMeter:
    """Adds up one rank's work since the last call of `take`."""

    def __init__(self, local_rank: int, stats: Stats) -> None:
        self._local_rank = local_rank
        self._stats = stats
        # A rank also waits between its steps, for batches and in drains.
        self._samples = 0
        self._busy_seconds = 0.0
        self._blocked_before = stats.blocked_seconds

    def add(self, facts: StepFacts) -> None:
        self._samples += facts["num_samples"]
        self._busy_seconds += facts["loading_seconds"] + facts["compute_seconds"]
        self._busy_seconds += facts["local_update_seconds"] + facts["communication_seconds"]

    def take(self) -> RankWork:
        waited = self._stats.blocked_seconds - self._blocked_before
        work = RankWork(socket.gethostname(), self._local_rank, self._samples, self._busy_seconds, waited)
        self._samples = 0
        self._busy_seconds = 0.0
        self._blocked_before = self._stats.blocked_seconds
        return work


def shares_of_hosts(work_by_rank: Sequence[RankWork]) -> list[HostShare]:
    """Returns the figures of all hosts, or nothing if there is only one, or if simulated steps take no time."""
    are_first = [work.local_rank == 0 for work in work_by_rank]
    if sum(are_first) == 1 or not any(work.busy_seconds for work in work_by_rank):
        return []
    names: Sequence[object] = [work.host for work in work_by_rank]
    if len(set(names)) < sum(are_first):  # Simulated hosts and cloned machines share a name.
        names = list(accumulate(are_first, initial=0))[1:]
    by_host: dict[object, list[RankWork]] = {}
    for name, work in zip(names, work_by_rank, strict=True):
        by_host.setdefault(name, []).append(work)
    shares = []
    for host, ranks in enumerate(by_host.values()):
        num_samples = sum(work.num_samples for work in ranks)
        *_, busy, blocked = max(ranks, key=lambda work: work.busy_seconds)
        shares.append(
            HostShare(
                host=host,
                samples_per_second=num_samples / busy if busy else 0.0,
                share_of_samples=num_samples / (sum(work.num_samples for work in work_by_rank) or 1),
                blocked_share=blocked / (busy + blocked or 1.0),
            )
        )
    return shares


def have_changed(before: Sequence[HostShare], now: Sequence[HostShare]) -> bool:
    """Returns whether the hosts differ enough from an earlier list to be worth listing again."""
    return len(before) != len(now) or not all(map(_is_similar, before, now, strict=True))


def _is_similar(before: HostShare, now: HostShare) -> bool:
    return (
        before["host"] == now["host"]
        and before.get("state") == now.get("state")
        and math.isclose(before["samples_per_second"], now["samples_per_second"], rel_tol=_NOTABLE_CHANGE)
        and math.isclose(before["share_of_samples"], now["share_of_samples"], rel_tol=_NOTABLE_CHANGE)
        and math.isclose(before["blocked_share"], now["blocked_share"], abs_tol=_NOTABLE_CHANGE)
    )


def describe_hosts(hosts: Sequence[HostShare], sample_noun: str, labels: Sequence[str] = ()) -> list[str]:
    """Returns a line for each host. Of many hosts, it lists the slowest and the fastest."""
    if len(hosts) > _MAX_LISTED:
        hosts = [extreme(hosts, key=lambda host: host["samples_per_second"]) for extreme in (min, max)]
    lines = []
    for host in hosts:
        speed = host["samples_per_second"]
        parts = [host["state"]] if "state" in host else []
        is_training = parts in ([], ["training"])
        if is_training:
            decimals = 2 if speed < 100 else 0
            parts += [f"{speed:,.{decimals}f} {sample_noun}/s"]
        parts += [f"{100 * host['share_of_samples']:.0f} % of the work"]
        if is_training:
            parts += [f"blocked {100 * host['blocked_share']:.0f} %"]
        label = labels[host["host"]] if host["host"] < len(labels) else f"host {host['host']}"
        lines.append(f"  {label}: {', '.join(parts)}")
    return lines
