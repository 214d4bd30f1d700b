"""Restarts an algorithm on all ranks after a script has loaded weights or an optimizer state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.communication.interface.errors import UsageError


class LoadedState(NamedTuple):
    """The algorithm's part of a state that was loaded. It takes effect when the model has been loaded as well."""

    samples: int | None = None
    """None: go on counting from the algorithm's present progress."""
    own: dict[str, Any] | None = None
    """This very rank's state, from which it can resume exactly."""


class Report(NamedTuple):
    """What a rank whose script has replaced its weights, or loaded a state, tells the others."""

    checksum: int
    """Of its weights."""
    is_deliberate: bool
    """It has loaded something, or training has not begun. Otherwise it has only seen an unusually large write."""
    has_state: bool
    samples: int | None
    has_own_state: bool


def is_needed(algorithm: Algorithm, reports: Sequence[Report | None]) -> bool:
    """Whether to restart. If not, what some ranks have written is an ordinary local update.

    Args:
        reports: by rank; None for a rank that has changed nothing.

    Raises:
        UsageError: on all ranks, if their replicas must be identical and only some have loaded an optimizer state.
    """
    has_state = [report is not None and report.has_state for report in reports]
    if algorithm.replicas_are_identical and any(has_state) and not all(has_state):
        raise UsageError(
            f"rank {has_state.index(True)} has loaded an optimizer state, but rank {has_state.index(False)} has not: "
            "load it on all ranks, or on rank 0 before DistributedOptimizer is made"
        )
    if all(reports):
        return True
    return not algorithm.replicas_are_identical and any(each.is_deliberate for each in reports if each)


def restart(algorithm: Algorithm, reports: Sequence[Report | None], loaded: LoadedState | None) -> None:
    """Makes the drained `algorithm` go on from the parameters as they are. Collective.

    Args:
        reports: as for `is_needed`. A rank without one takes the mean of the others' weights.
        loaded: this rank's state, if it has loaded one.
    """
    communicator, flat = algorithm.communicator, algorithm.parameters
    loaders = {rank: report for rank, report in enumerate(reports) if report is not None}
    if all(report is not None and report.has_own_state for report in reports):
        assert loaded is not None
        assert loaded.own is not None
        algorithm.load_state_dict(loaded.own)
        return
    samples = next((each.samples for each in loaders.values() if each.samples is not None), None)
    samples = algorithm.progress.samples if samples is None else samples
    checksums = {report.checksum for report in loaders.values()}
    if algorithm.replicas_are_identical or (len(loaders) == len(reports) and len(checksums) == 1):
        algorithm.begin_at(samples)
        return
    # The algorithm's own copies of the weights must be equal on all ranks, so they begin at the mean. Each rank's
    # difference from that mean then counts as a local update.
    has_loaded = communicator.rank in loaders
    own = flat.new_payload()
    flat.copy_to(own)
    sent = own if has_loaded else torch.zeros_like(own)
    mean = communicator.average(sent, f"restart.{algorithm.number}")
    flat.copy_from(mean, divisor=len(loaders) / len(reports))
    algorithm.begin_at(samples)
    if has_loaded:
        flat.copy_from(own)
