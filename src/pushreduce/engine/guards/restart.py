"""Gives all ranks the same start, at first and after a script has loaded weights or an optimizer state."""

from __future__ import annotations

import hashlib
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.differing import checksums_of, is_plain
from pushreduce.algorithms.components.combined_optimizer import parameters_of
from pushreduce.algorithms.components.optimizer_state import broadcast_state, computing_device
from pushreduce.communication.interface.broadcast import broadcast_differing
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.engine.host_worker import HostWorker
from pushreduce.engine.restoring import SIZES_KEY, LoadedState, restore

_MESSAGE_ELEMENTS = 1 << 24
_PLAIN_TYPES = (bool, int, float, str, type(None), torch.Tensor)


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
    if all(reports) or (algorithm.forecasts and any(reports)):
        return True
    return not algorithm.replicas_are_identical and any(each.is_deliberate for each in reports if each)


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
        samples = next((each.samples for each in reports if each and each.samples is not None), None)
        with _at_mean_weights(algorithm, reports):
            restore(algorithm, LoadedState(samples, None, loaded.common), is_exact=False)
        _share_common(algorithm, reports)
    if loaded.samples and algorithm.communicator.rank == 0:
        _say_what_is_lost(algorithm, loaded.common or {}, is_exact)


def sizes_of(algorithm: Algorithm) -> list[int]:
    """Returns the number of elements of each synchronised parameter."""
    return [each.numel() for each in algorithm.parameters.parameters]


def has_residuals(algorithm: Algorithm) -> bool:
    """Returns whether a drained algorithm keeps what compression has left out."""
    state = {} if algorithm.is_in_flight else algorithm.state_dict()
    return bool(state.get("rests") or state.get("slots"))


def _own_states_fit(algorithm: Algorithm, reports: Sequence[Report | None], own: dict[str, Any]) -> bool:
    """Returns whether all ranks have their own states, from one step and for these parameters. It is collective."""
    if (
        not all(each and each.has_own_state for each in reports)
        or len({each.samples for each in reports if each}) > 1
    ):
        return False
    sizes = sizes_of(algorithm)
    return all(algorithm.communicator.allgather(own.get(SIZES_KEY, sizes) == sizes))


def _say_what_is_lost(algorithm: Algorithm, saved: dict[str, torch.Tensor], is_exact: bool) -> None:
    common = algorithm.common_state()
    shapes = [{name: each.shape for name, each in state.items()} for state in (saved, common)]
    # An own state also holds the momentum, and some outer optimizers can take over each other's.
    if shapes[0] != shapes[1] and not any(each.any() for each in common.values()):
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
            f"pushreduce: resuming without the ranks' {' and their '.join(lost)}: to resume exactly, call finish() "
            "and then torch.save() on every rank, which needs a loop of your own"
        )


def _share_common(algorithm: Algorithm, reports: Sequence[Report | None]) -> None:
    if (common := algorithm.common_state()) and any(report.has_state for report in reports if report):
        # The others may have loaded nothing, or files from different steps.
        holders = algorithm.leaders if isinstance(algorithm, HostWorker) else algorithm.communicator
        assert holders is not None
        broadcast_differing(holders, list(common.values()), f"common.{algorithm.number}")


@contextmanager
def _at_mean_weights(algorithm: Algorithm, reports: Sequence[Report | None]) -> Iterator[None]:
    communicator, flat = algorithm.communicator, algorithm.parameters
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


@dataclass(frozen=True)
class _Placeholder:
    shape: tuple[int, ...]
    dtype: torch.dtype
    is_on_cpu: bool

    def fits(self, tensor: Any) -> bool:
        """Returns whether a rank's own entry can receive the tensor that this stands for."""
        if not (torch.is_tensor(tensor) and is_plain(tensor)):
            return False
        return self == _Placeholder(tuple(tensor.shape), tensor.dtype, computing_device(tensor).type == "cpu")


def broadcast_optimizer_state(
    communicator: Communicator, optimizer: torch.optim.Optimizer, *, always: bool
) -> None:
    """Copies rank 0's optimizer state, and its group options such as the learning rate, to all ranks. It is collective.

    It does not use `load_state_dict`, which would round float32 master weights to the dtype of the parameters. A rank
    receives the state into the tensors that its optimizer has, as far as they fit.

    Args:
        always: Whether to copy the options even if rank 0 has no state yet.
    """
    if communicator.size == 1:
        return
    parameters = parameters_of(optimizer)
    tensors: list[torch.Tensor] = []

    def take_out(tensor: torch.Tensor) -> _Placeholder:
        tensors.append(tensor)
        is_on_cpu = computing_device(tensor).type == "cpu"
        if communicator.mixes_devices and parameters[0].device.type == "cpu":
            # A GPU keeps only the step counts on the host, and a fused optimizer not even those.
            is_on_cpu = tensor.dim() == 0 and not optimizer.param_groups[0].get("fused")
        return _Placeholder(tuple(tensor.shape), tensor.dtype, is_on_cpu)

    def receiver_of(entry: _Placeholder | torch.Tensor) -> torch.Tensor:
        if isinstance(entry, _Placeholder):
            device = "cpu" if entry.is_on_cpu else parameters[0].device
            entry = torch.empty(entry.shape, dtype=entry.dtype, device=device)
        tensors.append(entry)
        return entry

    states = {
        index: optimizer.state[each] for index, each in enumerate(parameters) if each in optimizer.state
    }
    # After a resume, all ranks have usually loaded the same file.
    digests = set(communicator.allgather(_digest_of_states(states)))
    are_equal = len(digests) == 1 and None not in digests
    outline = None
    if communicator.rank == 0 and (states or always):
        options = [_plain_options(group) for group in optimizer.param_groups]
        outline = torch_private.tree_map_only(torch.Tensor, take_out, ({} if are_equal else states, options))
    outline = communicator.allgather(outline)[0]
    if outline is None:
        return
    if communicator.rank > 0:
        outline = (_with_own_tensors(outline[0], states), outline[1])
        states, options = torch_private.tree_map_only((_Placeholder, torch.Tensor), receiver_of, outline)
        if not are_equal:
            optimizer.state.clear()
            optimizer.state.update({parameters[index]: state for index, state in states.items()})
    broadcast_state(communicator, tensors, "initial.optimizer")
    if communicator.rank > 0:
        for group, received in zip(optimizer.param_groups, options, strict=True):
            for key, value in received.items():
                # A script may keep a learning rate that is a tensor, and change it in place.
                # Groups may share one, so it is kept only if it already has the right value.
                own = group.get(key)
                if not (torch.is_tensor(own) and torch.is_tensor(value) and own.equal(value.to(own))):
                    group[key] = value


def _with_own_tensors(outlines: dict[int, Any], states: dict[int, Any]) -> dict[int, Any]:
    """Returns the outlines of rank 0's states, with this rank's tensors instead of the placeholders that they fit."""
    result = {index: dict(outline) for index, outline in outlines.items()}
    used: set[torch.Tensor] = set()  # Entries that share a tensor here may differ on rank 0.
    for index, outline in outlines.items():
        for key, own in states.get(index, {}).items():
            if isinstance(entry := outline.get(key), _Placeholder) and entry.fits(own) and own not in used:
                result[index][key] = own
                used.add(own)
    return result


def _digest_of_states(states: dict[int, Any]) -> bytes | None:
    """Returns a hash of the parameters' states, or None if they hold something whose value cannot be read."""
    leaves = torch_private.tree_leaves(states)
    if not all(
        is_plain(each) if torch.is_tensor(each) else isinstance(each, _PLAIN_TYPES) for each in leaves
    ):
        return None
    described = torch_private.tree_map_only(
        torch.Tensor, lambda each: f"{each.dtype}{list(each.shape)}", states
    )
    checksums = checksums_of(each for each in leaves if torch.is_tensor(each))
    return hashlib.sha256(repr((described, checksums)).encode()).digest()


def _plain_options(group: dict[str, Any]) -> dict[str, Any]:
    """Returns the options that are numbers, strings or tensors. Others, such as functions, may not be picklable."""
    return {
        key: value
        for key, value in group.items()
        if key != "params"
        and all(isinstance(leaf, _PLAIN_TYPES) for leaf in torch_private.tree_leaves(value))
    }
