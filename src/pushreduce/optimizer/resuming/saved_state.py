"""Saves and loads the algorithm's part of an optimizer's state."""

from __future__ import annotations

import json
import warnings
from typing import TYPE_CHECKING, Any

import torch

from pushreduce import torch_private
from pushreduce.algorithms.base.algorithm import Algorithm, migrate_algorithm_state
from pushreduce.algorithms.worker.host_worker import HostWorker
from pushreduce.algorithms.worker.restoring import SIZES_KEY, LoadedState
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.optimizer.guards.carry_over import Places, places_in
from pushreduce.optimizer.guards.restart import sizes_of
from pushreduce.settings.format_version import check_format, with_format

if TYPE_CHECKING:
    from pushreduce.optimizer.guards.worker import GuardedWorker


def save(worker: GuardedWorker, algorithm_name: str, *, with_own: bool) -> dict[str, Any]:
    """Returns the algorithm's part of the state. It does not communicate.

    Args:
        with_own: Whether to include this rank's own state, which is possible only if no messages are in flight.
    """
    algorithm = worker.algorithm
    with worker.coordinator.lock:
        algorithm.refuse_unreported_non_finite()
    for master_weights in worker.updates.master_weights:
        master_weights.before_saving()
    if worker.loaded is not None:
        samples, own, common = worker.loaded
    else:
        samples = algorithm.progress.samples
        common = algorithm.common_state()
        has_own = with_own and not algorithm.is_in_flight
        own = {**algorithm.state_dict(), SIZES_KEY: sizes_of(algorithm)} if has_own else None
    return with_format(
        {
            "algorithm": algorithm_name,
            "samples": algorithm.progress.samples if samples is None else samples,
            "own": own if with_own else None,
            # As one string, it stays whole and in order in checkpoints that flatten dictionaries.
            "places": json.dumps(worker.loaded_places if worker.loaded else places_in(algorithm)),
            "rank": algorithm.communicator.rank,
            "size": algorithm.communicator.size,
            **(
                {"workers": json.dumps(algorithm.worker_of_rank)} if isinstance(algorithm, HostWorker) else {}
            ),
            **({"common": common} if common else {}),
        }
    )


def load(worker: GuardedWorker, algorithm_name: str, part: dict[str, Any] | None) -> None:
    """Loads a result of `save`, or None for the state of a plain optimizer. It takes effect at the next step.

    Raises:
        ValueError: If `part` holds a rank's own state for a different algorithm.
    """
    part = part or {"samples": 0, "own": None}
    algorithm = worker.algorithm
    own = part.get("own")
    if own is not None and part["algorithm"] != algorithm_name:
        raise UsageError(
            f"a rank's own state of {part['algorithm']} does not fit {algorithm_name}: load a state that was saved "
            "inside consensus()"
        )
    if "workers" in part and json.loads(part["workers"]) != algorithm.worker_of_rank:
        part = {**part, "own": None}  # Other ranks lead the hosts now, and only a leader's state is complete.
    # The part may hold the live tensors of this algorithm, which the restart resets first.
    if (own := own_state_in(part, algorithm.communicator)) is not None:
        own = migrate_algorithm_state(own)
        own = torch_private.tree_map_only(torch.Tensor, lambda tensor: tensor.to("cpu", copy=True), own)
    elif part.get("algorithm") == algorithm_name:
        _warn_of_lost_damping(part, algorithm)
    common = {name: tensor.clone() for name, tensor in part.get("common", {}).items()}
    if part["samples"] == 0:  # Torch's own state is empty then, so a script has no reason to copy it.
        common = {name: tensor.zero_() for name, tensor in common.items()}
    worker.loaded_places = places_of(part)
    worker.loaded = LoadedState(part["samples"], own, common)
    if not algorithm.is_in_flight:
        algorithm.progress.agreed_samples = part["samples"]
    for master_weights in worker.updates.master_weights:
        master_weights.after_loading()


def _warn_of_lost_damping(part: dict[str, Any], algorithm: Algorithm) -> None:
    """Warns if a state from before format 3, when Pipe-SGD was damped by default, continues without damping.

    A rank's own state shows the algorithm how it was trained, but the consensus state does not.
    """
    is_undamped = getattr(getattr(algorithm, "settings", None), "is_undamped_by_default", False)
    is_earlier = check_format(part, "the optimizer's state") < 3
    if is_undamped and is_earlier and part.get("size") != 1:
        warnings.warn(
            "the state was saved by a release that damped Pipe-SGD by default, but continues without damping: pass "
            "damped_rank=4 to keep it",
            stacklevel=1,
        )


def own_state_in(part: dict[str, Any], communicator: Communicator) -> dict[str, Any] | None:
    """Returns the own state in a result of `save`, if it is this rank's."""
    place = communicator.rank, communicator.size
    # Before the first step, the own state holds only copies of initial weights, which the script may yet replace.
    if part["samples"] == 0 or (part.get("rank", place[0]), part.get("size", place[1])) != place:
        return None
    return part.get("own")


def places_of(part: dict[str, Any]) -> Places | None:
    """Returns the parameters for which a result of `save` was made. Earlier releases did not record them."""
    return json.loads(part.get("places") or "null")
