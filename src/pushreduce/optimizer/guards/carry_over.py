"""Carries an algorithm's state over to another set of parameters, such as the larger one after unfreezing.

The outer momentum and the residuals of compression stay with their parameters, and begin at zero for new ones. Copies
of the weights begin at the consensus model, and low-rank bases are found again.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from itertools import cycle
from typing import Any

import torch

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.base.rank_local import unwrapped
from pushreduce.algorithms.worker.restoring import LoadedState
from pushreduce.optimizer.guards.restart import Report, restart

Places = dict[str, list[int]]
"""For each parameter's name, its index in an algorithm and the range of its elements in a payload."""


def places_in(algorithm: Algorithm) -> Places:
    """Returns the places of the synchronised parameters that are part of the model."""
    names = {parameter: name for name, parameter in unwrapped(algorithm.model).named_parameters()}
    places = (place for place in algorithm.parameters.places() if place[1] in names)
    return {names[parameter]: [index, first, first + parameter.numel()] for index, parameter, first in places}


def carry_over(
    algorithm: Algorithm, state: Mapping[str, Any], common: Mapping[str, torch.Tensor], old: Places
) -> None:
    """Gives a new algorithm the state of the one that it replaces. All ranks must call it."""
    # Without these counts, a warm-up would begin again.
    if counts := {key: state[key] for key in ("round", "num_averaged_steps") if key in state}:
        live = algorithm.state_dict()
        # Loading copies these two onto themselves, and they are large.
        fresh = {
            key: value if key.startswith("outer_") else copy.deepcopy(value) for key, value in live.items()
        }
        _take_rate_ratios(fresh, state)
        algorithm.load_state_dict(fresh | counts)
    _take_residuals(algorithm, state, old)
    moved = _moved_common(algorithm, common, old)
    for name, own in algorithm.common_state().items():
        if name in moved and moved[name].shape == own.shape:
            own.copy_(moved[name])


def restart_from_other_parameters(
    algorithm: Algorithm, reports: Sequence[Report | None], loaded: LoadedState, old: Places
) -> None:
    """Does the same as `restart` for a state that was saved with the places `old`."""
    common = loaded.common or {}
    without_own = [report and report._replace(has_own_state=False) for report in reports]
    all_have_own = all(
        report and report.has_own_state and report.samples == loaded.samples for report in reports
    )
    if loaded.own and all_have_own and _pairs(algorithm, old):
        restart(algorithm, without_own, None)
        carry_over(algorithm, loaded.own, common, old)
    else:
        restart(algorithm, without_own, loaded._replace(common=_moved_common(algorithm, common, old)))


def _pairs(algorithm: Algorithm, old: Places) -> list[tuple[list[int], list[int]]]:
    pairs = [(old[name], now) for name, now in places_in(algorithm).items() if name in old]
    return [(before, now) for before, now in pairs if before[2] - before[1] == now[2] - now[1]]


def _moved_common(
    algorithm: Algorithm, common: Mapping[str, torch.Tensor], old: Places
) -> dict[str, torch.Tensor]:
    """Returns a `common_state` that has the places `old`, rearranged for `algorithm`."""
    moved = dict(common)
    pairs = _pairs(algorithm, old)
    for name, own in algorithm.common_state().items():
        if pairs and name in common and own.shape == (algorithm.parameters.num_elements,):
            moved[name] = torch.zeros_like(own)
            for before, now in pairs:
                moved[name][now[1] : now[2]].copy_(common[name][before[1] : before[2]])
    return moved


def _take_rate_ratios(fresh: dict[str, Any], state: Mapping[str, Any]) -> None:
    """Keeps the unit of each group's SlowMo momentum. New groups come last, and a single group stores no ratio."""
    for ratios, before in zip(fresh.get("rate_ratios", ()), cycle(state.get("rate_ratios", [[1.0]]))):
        if len(before) <= len(ratios):
            ratios[: len(before)] = before


def _take_residuals(algorithm: Algorithm, state: Mapping[str, Any], old: Places) -> None:
    """Copies the residuals of a `state_dict` with the places `old`, for the parameters that are still compressed."""
    own = algorithm.state_dict()
    pairs = _pairs(algorithm, old)
    for source, target in zip([state, *state.get("slots", [])], [own, *own.get("slots", [])], strict=False):
        for before, now in pairs:
            saved = source.get("rests", {}).get(before[0])
            live = target.get("rests", {}).get(now[0])
            if saved is not None and live is not None and saved.shape == live.shape:
                live.copy_(saved)
