"""The checks with which both backends start a job. They compare the ranks' versions, source files, settings and clocks.

A host with a different version or file trains something else, or makes the other hosts wait forever.
`check_consistency` runs this comparison at every start, and `pushreduce check-cluster` runs it before a job.

The functions that take `world` are collective. It is mpi4py's communicator of all ranks, or an object with the same
`rank`, `size` and `allgather`.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median_low
from typing import Any

from pushreduce.communication.runtime import host_facts
from pushreduce.communication.runtime.comparison import (
    MAX_LISTED,
    Facts,
    Rule,
    find_differences,
    is_unequal_on_both,
    places_of,
)
from pushreduce.communication.runtime.health import outage, shutdown
from pushreduce.communication.runtime.launch import StartupError, num_cores

FactsByKind = Mapping[str, Facts]
"""The facts about a rank or host. The kinds are the keys of `_REMEDIES`."""

MAX_CLOCK_DIFFERENCE_SECONDS = 60.0
"""The tolerance between the ranks' clocks. It is far above the time that an overloaded host needs to read its clock."""

_REMEDIES = {
    "versions": (
        "install the same versions on all hosts (`pushreduce install-horovod` for Horovod and mpi4py), or use one "
        "environment on a shared file system"
    ),
    "code": "copy the code to all hosts again, or use one checkout on a shared file system",
    "settings": "give all ranks the same options and the same --settings file",
    "variables": "set these variables to the same values on all hosts, or on none",
}
_VARIABLES = tuple(
    "HOROVOD_CONTROLLER HOROVOD_CPU_OPERATIONS HOROVOD_FUSION_THRESHOLD HOROVOD_CACHE_CAPACITY "
    "HOROVOD_HIERARCHICAL_ALLREDUCE HOROVOD_HIERARCHICAL_ALLGATHER HOROVOD_DYNAMIC_PROCESS_SETS".split()
)
"""Ranks that differ in these variables would assemble their messages differently."""


@dataclass(frozen=True)
class Mismatch:
    """All differences between ranks in one kind of facts."""

    kind: str
    text: str
    """One line that says what differs on which host, and how to fix it."""
    ranks: frozenset[int]
    """The ranks that differ from the majority."""


def own_facts(settings: Mapping[str, str], *, with_mpi: bool = True) -> FactsByKind:
    """Returns the facts about this rank.

    Args:
        settings: the program's settings by option name.
        with_mpi: whether the job uses Horovod and MPI, whose versions and variables then matter too.
    """
    script = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    # Without MPI's launcher, the script may have a different path on each host.
    name = str(script) if with_mpi else script.name
    scripts = {name: host_facts.digest(script.read_bytes())} if script.is_file() else {}
    variables = _VARIABLES if with_mpi else (outage.VARIABLE,)
    return {
        "versions": host_facts.versions() if with_mpi else host_facts.versions_without_mpi(),
        "code": {**host_facts.code(), **scripts},
        "settings": settings,
        "variables": {name: os.environ.get(name, "not set") for name in variables},
    }


def fingerprint(facts: FactsByKind) -> str:
    """Returns a short hash of `facts`."""
    return host_facts.digest(json.dumps(facts, sort_keys=True).encode())


def mismatches(facts: Sequence[FactsByKind], hosts: Sequence[str]) -> list[Mismatch]:
    """Returns one `Mismatch` for each kind of facts in which the ranks differ.

    A rank may lack a name, for example that of a stray file, or of the other script in a job that runs two programs.

    Args:
        facts: the facts of each rank.
        hosts: the host name of each rank.
    """
    found = []
    for kind, remedy in _REMEDIES.items():
        rule = Rule("*", remedy, is_unequal_on_both, shows_values=kind != "code")
        if differences := find_differences([of_rank.get(kind, {}) for of_rank in facts], hosts, [rule]):
            causes = _first_of([difference.cause for difference in differences])
            ranks = frozenset(rank for difference in differences for rank in difference.outliers)
            found.append(Mismatch(kind, f"{causes}: {remedy}", ranks))
    return found


def wrong_clock(seconds: Sequence[float], hosts: Sequence[str], most_seconds: float) -> Mismatch | None:
    """Reports the ranks whose clocks are more than `most_seconds` from the median, or returns None.

    Args:
        seconds: the time on each rank, read at the same moment.
    """
    typical = median_low(seconds)
    wrong = {
        rank: rank_seconds - typical
        for rank, rank_seconds in enumerate(seconds)
        if abs(rank_seconds - typical) > most_seconds
    }
    if not wrong:
        return None
    details = [
        f"the clock of {places_of([rank], hosts)[0]} is {abs(ahead):.0f} s {'ahead' if ahead > 0 else 'behind'}"
        for rank, ahead in wrong.items()
    ]
    return Mismatch(
        "clock", f"{_first_of(details)}: synchronise it with NTP (chronyc makestep)", frozenset(wrong)
    )


def _first_of(clauses: Sequence[str]) -> str:
    num_more = len(clauses) - MAX_LISTED
    return "; ".join(clauses[:MAX_LISTED]) + (f" and {num_more} more" if num_more > 0 else "")


def raise_first_problem(world: Any, problem: str) -> None:
    """Raises the lowest rank's problem on all ranks, so that no rank continues alone."""
    problems = world.allgather(problem)
    for rank, other in enumerate(problems):
        if other:
            everywhere = problems.count(other) == world.size
            raise StartupError(other if everywhere else f"{other} (seen on rank {rank})")


def check_consistency(world: Any, settings: Mapping[str, str], *, with_mpi: bool) -> None:
    """Raises StartupError if the ranks differ. If they do not, the check costs one small collective.

    The ranks must just have synchronised, so that their clocks can be compared.
    """
    if world.size == 1:
        return
    now = time.time()
    own = own_facts(settings, with_mpi=with_mpi)
    fingerprints, clocks = zip(*world.allgather((fingerprint(own), now)), strict=True)
    clocks_differ = max(clocks) - min(clocks) > MAX_CLOCK_DIFFERENCE_SECONDS
    if len(set(fingerprints)) == 1 and not clocks_differ:
        return
    hosts, facts = zip(*world.allgather((socket.gethostname(), own)), strict=True)
    found = mismatches(facts, hosts)
    if of_clocks := wrong_clock(clocks, hosts, MAX_CLOCK_DIFFERENCE_SECONDS):
        found.append(of_clocks)
    if found:
        raise StartupError(found[0].text)


def warn_if_crowded(world: Any, local_size: int, *, quiet: bool = False) -> None:
    """Prints a warning on rank 0, unless it is `quiet`, if a host has more ranks than cores."""
    crowded = [size for size in world.allgather(local_size - num_cores()) if size > 0]
    if crowded and world.rank == 0 and not quiet:
        shutdown.say(
            f"warning: a host has {max(crowded)} more ranks than cores, so timings will not match a real cluster"
        )
