"""Gives all ranks the same start, at first and after a script has loaded weights or an optimizer state."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.worker.host_worker import HostWorker
from pushreduce.algorithms.worker.restoring import SIZES_KEY, LoadedState, restore
from pushreduce.communication.interface.broadcast import broadcast_differing
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import remedy
from pushreduce.communication.runtime.health.shutdown import say

_MESSAGE_ELEMENTS = 1 << 24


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
            + remedy(
                "load it on all ranks, or on rank 0 before DistributedOptimizer is made",
                if_unchanged="the hosts share no disk, so copy that checkpoint to all of them",
            )
        )
    if all(reports) or (algorithm.forecasts and any(reports)):
        return True
    return not algorithm.replicas_are_identical and any(report.is_deliberate for report in reports if report)


def restart(algorithm: Algorithm, reports: Sequence[Report | None], loaded: LoadedState | None) -> None:
    """Restarts the drained `algorithm` from the current parameters. All ranks must call it.

    Args:
        reports: The same as for `is_needed`. A rank without a report takes the mean of the reporting ranks' weights.
        loaded: This rank's state, if it has loaded one.
    """
    loaded = loaded or LoadedState()
    if is_exact := _own_states_fit(algorithm, reports, loaded.own or {}):
        try:
            restore(algorithm, loaded, is_exact=True)
        except ValueError as error:
            raise UsageError(str(error)) from error
    else:
        samples = next((report.samples for report in reports if report and report.samples is not None), None)
        with _at_mean_weights(algorithm, reports):
            restore(algorithm, LoadedState(samples, None, loaded.common), is_exact=False)
        _share_common(algorithm, reports)
    if loaded.samples and algorithm.communicator.rank == 0:
        _say_what_is_lost(algorithm, loaded.common or {}, is_exact)


def sizes_of(algorithm: Algorithm) -> list[int]:
    """Returns the number of elements of each synchronised parameter."""
    return [parameter.numel() for parameter in algorithm.parameters.parameters]


def has_residuals(algorithm: Algorithm) -> bool:
    """Returns whether a drained algorithm keeps what compression has left out."""
    state = {} if algorithm.is_in_flight else algorithm.state_dict()
    return bool(state.get("rests") or state.get("slots"))


def _own_states_fit(algorithm: Algorithm, reports: Sequence[Report | None], own: dict[str, Any]) -> bool:
    """Returns whether all ranks have their own states, from one step and for these parameters. It is collective."""
    if (
        not all(report and report.has_own_state for report in reports)
        or len({report.samples for report in reports if report}) > 1
    ):
        return False
    sizes = sizes_of(algorithm)
    return all(algorithm.communicator.allgather(own.get(SIZES_KEY, sizes) == sizes))


def _say_what_is_lost(algorithm: Algorithm, saved: dict[str, torch.Tensor], is_exact: bool) -> None:
    common = algorithm.common_state()
    shapes = [{name: tensor.shape for name, tensor in state.items()} for state in (saved, common)]
    # An own state also holds the momentum, and some outer optimizers can take over each other's.
    if shapes[0] != shapes[1] and not any(tensor.any() for tensor in common.values()):
        warnings.warn(
            "the outer momentum is not restored, because the state was saved without it, or for another outer "
            "optimizer or other trainable parameters: to keep it, resume with the settings of the saved run",
            stacklevel=1,
        )
    if is_exact or algorithm.communicator.size == 1:
        return
    lost = ["residuals of compression"] if has_residuals(algorithm) else []
    if not algorithm.replicas_are_identical:
        lost.append("differences from the loaded model and optimizer")
    if lost:
        say(
            f"pushreduce: resuming without the ranks' {' and their '.join(lost)}"
            + remedy(
                ": to resume exactly, call finish() and then torch.save() on every rank, which needs a loop of "
                "your own",
                if_unchanged="",
            )
        )


def _share_common(algorithm: Algorithm, reports: Sequence[Report | None]) -> None:
    if (common := algorithm.common_state()) and any(report.has_state for report in reports if report):
        # The others may have loaded nothing, or files from different steps.
        holders = algorithm.leaders if isinstance(algorithm, HostWorker) else algorithm.communicator
        assert holders is not None
        broadcast_differing(holders, list(common.values()), f"common.{algorithm.number}")


@contextmanager
def _at_mean_weights(algorithm: Algorithm, reports: Sequence[Report | None]) -> Iterator[None]:
    communicator = algorithm.communicator
    flat = algorithm.parameters
    loaders = {rank: report for rank, report in enumerate(reports) if report is not None}
    checksums = {report.checksum for report in loaders.values()}
    if algorithm.holds_shared_weights or (len(loaders) == len(reports) and len(checksums) == 1):
        yield
        return
    # The algorithm's own copies of the weights must be equal on all ranks, so they begin at the mean. Each rank's
    # difference from that mean then counts as a local update, unless it comes from a forecast.
    has_loaded = communicator.rank in loaders
    own = flat.host_copies() if has_loaded and not algorithm.forecasts else []
    for first in range(0, flat.num_elements, _MESSAGE_ELEMENTS):
        size = min(_MESSAGE_ELEMENTS, flat.num_elements - first)
        part = torch.zeros(size, dtype=flat.payload_dtype, device=flat.device)
        if has_loaded:
            flat.copy_to(part, first)
        communicator.average(part, f"restart.{algorithm.number}.{first}", out=part)
        flat.copy_from(part, first, divisor=len(loaders) / len(reports))
    yield
    flat.restore(own)
