"""Restarts an algorithm on all ranks after a script has loaded weights or an optimizer state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from pushreduce.algorithms.contract import Algorithm
from pushreduce.communication.contract.errors import UsageError


class LoadedState(NamedTuple):
    """The algorithm's part of a state that was loaded. It takes effect when the model has been loaded as well."""

    samples: int
    own: dict[str, Any] | None = None
    """This very rank's state, from which it can resume exactly."""


class Report(NamedTuple):
    """What a rank whose script has loaded something tells the others."""

    checksum: int
    samples: int | None
    """Of the state that was loaded; None if only weights were."""
    has_own_state: bool


def restart(algorithm: Algorithm, reports: Sequence[Report | None], loaded: LoadedState | None) -> None:
    """Makes the drained `algorithm` go on from the parameters as they are. Collective.

    Args:
        reports: by rank; None for a rank that has loaded nothing. It takes the mean of the loaded weights.
        loaded: this rank's state, if it has loaded one.

    Raises:
        UsageError: on all ranks, if their replicas must be identical and only some have loaded a state.
    """
    communicator, flat = algorithm.communicator, algorithm.parameters
    loaders = {rank: report for rank, report in enumerate(reports) if report is not None}
    if len(loaders) == len(reports) and all(report.has_own_state for report in loaders.values()):
        assert loaded is not None
        assert loaded.own is not None
        algorithm.load_state_dict(loaded.own)
        return
    first = min(loaders)
    if len(loaders) < len(reports) and algorithm.replicas_are_identical:
        raise UsageError(
            f"rank {first} has loaded an optimizer state, but rank {reports.index(None)} has not: load it on all "
            "ranks, or on rank 0 before DistributedOptimizer is made"
        )
    samples = next((each.samples for each in loaders.values() if each.samples is not None), None)
    samples = algorithm.progress.samples if samples is None else samples
    checksums = {report.checksum for report in loaders.values()}
    if algorithm.replicas_are_identical or (len(loaders) == len(reports) and len(checksums) == 1):
        algorithm.begin_at(samples)
        return
    # The algorithm's own copies begin at the mean of what was loaded. To them, the rest is a local update.
    has_loaded = communicator.rank in loaders
    own = flat.new_payload()
    flat.copy_to(own)
    sent = own if has_loaded else torch.zeros_like(own)
    mean = communicator.average(sent, f"restart.{algorithm.number}")
    flat.copy_from(mean, divisor=len(loaders) / len(reports))
    algorithm.begin_at(samples)
    if has_loaded:
        flat.copy_from(own)
