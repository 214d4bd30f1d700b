"""The collective checks with which both backends start a job.

`world` is mpi4py's communicator of all ranks, or an object with the same `rank`, `size` and `allgather`.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping
from typing import Any

from pushreduce.communication.runtime import consistency
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import StartupError, num_cores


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
    own = consistency.own_facts(settings, with_mpi=with_mpi)
    fingerprints, clocks = zip(*world.allgather((consistency.fingerprint(own), now)), strict=True)
    clocks_differ = max(clocks) - min(clocks) > consistency.MAX_CLOCK_DIFFERENCE_SECONDS
    if len(set(fingerprints)) == 1 and not clocks_differ:
        return
    hosts, facts = zip(*world.allgather((socket.gethostname(), own)), strict=True)
    found = consistency.differences(facts, hosts)
    if wrong_clock := consistency.wrong_clock(clocks, hosts, consistency.MAX_CLOCK_DIFFERENCE_SECONDS):
        found.append(wrong_clock)
    if found:
        raise StartupError(found[0].text)


def warn_if_crowded(world: Any, local_size: int, *, quiet: bool = False) -> None:
    """Prints a warning on rank 0, unless it is `quiet`, if a host has more ranks than cores."""
    crowded = [size for size in world.allgather(local_size - num_cores()) if size > 0]
    if crowded and world.rank == 0 and not quiet:
        shutdown.say(
            f"warning: a host has {max(crowded)} more ranks than cores, so timings will not match a real cluster"
        )
