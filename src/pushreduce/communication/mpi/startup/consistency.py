"""What has to be alike on all ranks: versions, this program's files, settings and the time; and who differs.

A host with another version or another file trains something else, or keeps the others waiting for ever. Owns what is
compared and the words. Who compares: `startup.py` at every start, `scripts/check_cluster` before one.
"""

from __future__ import annotations

import json
import os
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from statistics import median_low

from pushreduce.communication.mpi.startup import host_facts

Facts = Mapping[str, Mapping[str, str]]
"""Of a rank or a host: kind (a key of `_REMEDIES`) -> name -> value."""

MAX_CLOCK_DIFFERENCE_SECONDS = 60.0
"""Between ranks: far above what a crowded host takes to look at its clock."""

_REMEDIES = {
    "versions": "install the same there (scripts/setup.sh), or use one environment on a shared file system",
    "code": "copy it there again, or use one checkout on a shared file system",
    "settings": "give all ranks the same options and the same --settings file",
    "variables": "set them alike on all hosts, or nowhere",
}
_VARIABLES = tuple(
    "HOROVOD_CONTROLLER HOROVOD_CPU_OPERATIONS HOROVOD_FUSION_THRESHOLD HOROVOD_CACHE_CAPACITY "
    "HOROVOD_HIERARCHICAL_ALLREDUCE HOROVOD_HIERARCHICAL_ALLGATHER HOROVOD_DYNAMIC_PROCESS_SETS".split()
)
"""Ranks that have them otherwise put messages together otherwise."""
_MOST_NAMED = 3


@dataclass(frozen=True)
class Difference:
    """Of one kind of facts."""

    kind: str
    text: str
    """What differs where, and what to do; one line."""
    ranks: frozenset[int]
    """Who is unlike most."""


def own_facts(settings: Mapping[str, str]) -> Facts:
    """This rank's.

    Args:
        settings: the program's, by option.
    """
    script = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    scripts = {str(script): host_facts.digest(script.read_bytes())} if script.is_file() else {}
    return {
        "versions": host_facts.versions(),
        "code": {**host_facts.code(), **scripts},
        "settings": settings,
        "variables": {name: os.environ.get(name, "not set") for name in _VARIABLES},
    }


def fingerprint(facts: Facts) -> str:
    """Equal for equal facts."""
    return host_facts.digest(json.dumps(facts, sort_keys=True).encode())


def differences(facts: Sequence[Facts], hosts: Sequence[str]) -> list[Difference]:
    """One for each kind of facts in which ranks differ.

    What not all have is not compared: a file that somebody left lying, or the scripts of ranks that run two.

    Args:
        facts: [ranks]
        hosts: [ranks], the name of each one's host.
    """
    found = []
    for kind, remedy in _REMEDIES.items():
        of_ranks = [each.get(kind, {}) for each in facts]
        texts, odd = [], set()
        for name in of_ranks[0]:
            values = [each.get(name) for each in of_ranks]
            if None in values or len(set(values)) == 1:
                continue
            usual = Counter(values).most_common(1)[0][0]
            others: dict[str | None, list[int]] = {}
            for rank, value in enumerate(values):
                if value != usual:
                    others.setdefault(value, []).append(rank)
                    odd.add(rank)
            if kind == "code":
                texts.append(f"{name} is another file on {_where(list(chain(*others.values())), hosts)}")
            else:
                there = [f"{value} on {_where(ranks, hosts)}" for value, ranks in others.items()]
                texts.append(f"{name} is {_first(there)}, but {usual} elsewhere")
        if texts:
            found.append(Difference(kind, f"{_first(texts, '; ')}: {remedy}", frozenset(odd)))
    return found


def wrong_clock(seconds: Sequence[float], hosts: Sequence[str], most_seconds: float) -> Difference | None:
    """Who is further from the others than `most_seconds`.

    Args:
        seconds: [ranks], each one's time at the same moment.
    """
    usual = median_low(seconds)
    wrong = {rank: each - usual for rank, each in enumerate(seconds) if abs(each - usual) > most_seconds}
    if not wrong:
        return None
    there = [
        f"the clock of {_where([rank], hosts)} is {abs(ahead):.0f} s {'ahead' if ahead > 0 else 'behind'}"
        for rank, ahead in wrong.items()
    ]
    return Difference("clock", f"{_first(there)}: set it by NTP (chronyc makestep)", frozenset(wrong))


def _where(ranks: Sequence[int], hosts: Sequence[str]) -> str:
    """Names of hosts; ranks of a host where its others are not meant."""
    meant, all_ranks = Counter(hosts[rank] for rank in ranks), Counter(hosts)
    places = [
        hosts[rank] if meant[hosts[rank]] == all_ranks[hosts[rank]] else f"rank {rank} of {hosts[rank]}"
        for rank in ranks
    ]
    return _first(list(dict.fromkeys(places)))


def _first(texts: Sequence[str], separator: str = ", ") -> str:
    more = len(texts) - _MOST_NAMED
    return separator.join(texts[:_MOST_NAMED]) + (f" and {more} more" if more > 0 else "")
