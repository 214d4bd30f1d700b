"""Measures each host's speed and its share of the work between two evaluations."""

from __future__ import annotations

import math
import socket
from collections.abc import Sequence
from itertools import accumulate
from typing import NotRequired, TypedDict, get_args

from pushreduce.algorithms.base.progress import Stats
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.engine.join_facts import State
from pushreduce.training.reporting.pending_losses import StepFacts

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


class HostShares:
    """One rank's totals since the last call of `gather`."""

    def __init__(self, communicator: Communicator, stats: Stats) -> None:
        self._communicator = communicator
        self._stats = stats
        # A rank also waits between its steps, for batches and in drains.
        self._samples = 0
        self._busy_seconds = 0.0
        self._blocked_before = stats.blocked_seconds

    def add(self, facts: StepFacts) -> None:
        self._samples += facts["num_samples"]
        self._busy_seconds += facts["loading_seconds"] + facts["compute_seconds"]
        self._busy_seconds += facts["local_update_seconds"] + facts["communication_seconds"]

    def gather(self) -> list[HostShare]:
        """Returns the figures of all hosts, or nothing if there is only one. It is collective."""
        ranks = self._communicator
        if ranks.local_size == ranks.size:
            return []
        waited = self._stats.blocked_seconds - self._blocked_before
        own = socket.gethostname(), ranks.local_rank, (self._samples, self._busy_seconds, waited)
        self._samples = 0
        self._busy_seconds = 0.0
        self._blocked_before = self._stats.blocked_seconds
        names, local_ranks, totals = zip(*ranks.allgather(own), strict=True)
        if len(set(names)) < local_ranks.count(0):  # Simulated hosts and cloned machines share a name.
            names = tuple(accumulate(int(local_rank == 0) for local_rank in local_ranks))
        by_host: dict[int, list[tuple[int, float, float]]] = {}
        numbers = {name: number for number, name in enumerate(dict.fromkeys(names))}
        for name, of_rank in zip(names, totals, strict=True):
            by_host.setdefault(numbers[name], []).append(of_rank)
        samples = {host: sum(of_rank[0] for of_rank in its) for host, its in by_host.items()}
        busiest = {host: max(its, key=lambda item: item[1]) for host, its in by_host.items()}
        return [
            HostShare(
                host=host,
                samples_per_second=samples[host] / busy if busy else 0.0,
                share_of_samples=samples[host] / (sum(samples.values()) or 1),
                blocked_share=blocked / (busy + blocked or 1.0),
            )
            for host, (_, busy, blocked) in busiest.items()
        ]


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
