"""Runs one setting on emulated hosts, and times it from the launcher's start to its exit."""

from __future__ import annotations

import os
from typing import Any, NamedTuple

from experiments.harness import emulated_cluster, rank_jobs, timing
from experiments.harness.checkout import ROOT
from experiments.real_size.steps import KEEP_FREED_MEMORY
from experiments.real_size.systems import FAST_LINK_MBIT
from experiments.slow_links.time_to_loss import plan

_RANK = "experiments.slow_links.time_to_loss.rank"
_VARIABLES = {**KEEP_FREED_MEMORY, "PUSHREDUCE_BACKEND": "torch"}


class Result(NamedTuple):
    curve: list[dict[str, Any]]
    """The evaluations, each with its `batches`, `seconds` and `loss`."""
    seconds: float
    link_bytes: int
    """What the first host has sent, with headers."""


def run(
    setting: plan.Setting,
    seed: int,
    link_mbit: float | None,
    max_batches: int,
    num_hosts: int = plan.NUM_HOSTS,
) -> Result:
    """Trains until the target loss or `max_batches`. If `link_mbit` is None, the link is fast and has no delay."""
    name, delay = f"loss_{os.getpid()}", plan.ROUND_TRIP_MS if link_mbit else 0
    job = {"setting": setting, "seed": seed, "max_batches": max_batches}
    with emulated_cluster.hosts(name, num_hosts, link_mbit or FAST_LINK_MBIT, 1, delay_ms=delay) as hostfile:
        start = timing.now()
        job |= {"start": start, "data": str(ROOT / "data" / "language_model")}
        *_, curve = rank_jobs.measure(hostfile, _RANK, job, _VARIABLES)
        result = Result(curve, timing.now() - start, emulated_cluster.sent_by(name, 0).num_bytes)
    last = curve[-1]
    print(
        f"{setting}: loss {last['loss']:.3f} after {last['batches']} batches, {result.seconds:.0f} s",
        flush=True,
    )
    return result
