"""Restarts an algorithm on all ranks after a script has loaded weights or an optimizer state."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.components.host_worker import HostWorker
from pushreduce.communication.interface.broadcast import broadcast_differing
from pushreduce.communication.interface.errors import UsageError


class LoadedState(NamedTuple):
    """The algorithm's part of a state that was loaded. It takes effect when the model has been loaded as well."""

    samples: int | None = None
    """The number of samples to resume from. If it is None, the algorithm keeps its current count."""
    own: dict[str, Any] | None = None
    """This rank's own algorithm state, from which it can resume exactly."""
    common: dict[str, torch.Tensor] | None = None
    """The result of `Algorithm.common_state`, which serves if some rank has no own state."""


class Report(NamedTuple):
    """The report that a rank sends to the others after its script has replaced the weights or loaded a state."""

    checksum: int
    """The checksum of the rank's weights."""
    is_deliberate: bool
    """True if the rank loaded something or has not begun training. False if it only saw an unusually large write."""
    has_state: bool
    samples: int | None
    has_own_state: bool


def is_needed(algorithm: Algorithm, reports: Sequence[Report | None]) -> bool:
    """Returns whether the algorithm must restart. If not, the ranks' writes count as ordinary local updates.

    Args:
        reports: One entry for each rank, which is None if the rank has changed nothing.

    Raises:
        UsageError: On all ranks, if their replicas must be identical and only some have loaded an optimizer state.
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
    """Restarts the drained `algorithm` from the current parameters. All ranks must call it.

    Args:
        reports: The same as for `is_needed`. A rank without a report takes the mean of the reporting ranks' weights.
        loaded: This rank's state, if it has loaded one.
    """
    if all(report is not None and report.has_own_state for report in reports):
        assert loaded is not None
        assert loaded.own is not None
        algorithm.load_state_dict(loaded.own)
        return
    _begin_anew(algorithm, reports)
    if (common := algorithm.common_state()) and any(report.has_state for report in reports if report):
        for name, saved in ((loaded and loaded.common) or {}).items():
            if name in common and saved.shape == common[name].shape:
                common[name].copy_(saved)
        # The others may have loaded nothing, or files from different steps.
        holders = algorithm.leaders if isinstance(algorithm, HostWorker) else algorithm.communicator
        assert holders is not None
        broadcast_differing(holders, list(common.values()), f"common.{algorithm.number}")


def _begin_anew(algorithm: Algorithm, reports: Sequence[Report | None]) -> None:
    communicator, flat = algorithm.communicator, algorithm.parameters
    loaders = {rank: report for rank, report in enumerate(reports) if report is not None}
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
