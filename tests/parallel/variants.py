"""The algorithms and settings on which the shared tests run.

Every registered algorithm runs with its default settings, so registering a new algorithm is enough to test it. It also
runs with the settings that `EXTRA_SETTINGS` lists for it.
"""

from __future__ import annotations

from dataclasses import fields, replace
from typing import Any

import pytest

from pushreduce import algorithms
from pushreduce.algorithms.adpsgd.settings import ADPSGDSettings
from pushreduce.algorithms.allreduce.settings import AllReduceSettings
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.algorithms.dpsgd.settings import DPSGDSettings
from pushreduce.algorithms.easgd.settings import EASGDSettings
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.algorithms.localsgd.settings import LocalSGDSettings
from pushreduce.algorithms.parameter_server.settings import ParameterServerSettings
from pushreduce.algorithms.pipesgd.settings import PipeSGDSettings
from pushreduce.algorithms.preduce.settings import PReduceSettings
from pushreduce.algorithms.sgp.settings import SGPSettings

LAGGING_CENTRE = LASGDSettings(tau_max=1, elastic_beta=0.5)
"""The centre lags behind the mean, so one worker differs from plain SGD, and every round moves the workers."""
SLOWMO = LocalSGDSettings(local_steps=4, outer="slowmo", num_fragments=2, averaged_steps=3)
DILOCO = LocalSGDSettings(local_steps=3, delay_steps=2, outer="nesterov", outer_lr=0.7, outer_momentum=0.9)
DILOCO_ROUNDED = replace(DILOCO, num_fragments=2, compression="float16")
SPARSELOCO = replace(DILOCO, outer="sparseloco", compression="topk:0.001")
GRADIENTS_ROUNDED = AllReduceSettings(compression="bfloat16")
"""The rounding error of the last gradients stays in the residual until the next step."""
EASGD = EASGDSettings()
EASGD_SHARED = EASGDSettings(communication_period=1, moving_rate=0.5, centre_shards=1)
EASGD_SYNCHRONOUS = EASGDSettings(centre_update="synchronous", communication_period=3)
ADPSGD, ADPSGD_BLOCKING = ADPSGDSettings(), ADPSGDSettings(exchange_steps=0)
SERVERS, STALE_SYNCHRONOUS = (
    ParameterServerSettings(),
    ParameterServerSettings(servers=1, push_steps=0, staleness_bound=1),
)
PREDUCE, PREDUCE_BLOCKING = PReduceSettings(), PReduceSettings(group_steps=0)
SENT_AHEAD = SGPSettings(tau=1, send_ahead=True, graph="alternating-exponential")
FORECAST = PipeSGDSettings(forecast=True)
EXTRA_SETTINGS = {
    "preduce": [PREDUCE_BLOCKING],
    "parameter-server": [STALE_SYNCHRONOUS],
    "adpsgd": [ADPSGD_BLOCKING],
    "dpsgd": [
        DPSGDSettings(mixing="after", neighbours="bipartite-exponential"),
        DPSGDSettings(mixing="after", correction="d2"),
    ],
    "easgd": [EASGD_SHARED, EASGD_SYNCHRONOUS],
    "allreduce": [GRADIENTS_ROUNDED, AllReduceSettings(compression="bfloat16", without_residual=True)],
    "lasgd": [
        LASGDSettings(tau_max=3),
        LAGGING_CENTRE,
        LASGDSettings(compression="bfloat16"),
        LASGDSettings(gradient_point=0.65),
    ],
    "localsgd": [
        LocalSGDSettings(local_steps=4, delay_steps=4, num_fragments=2, averaged_steps=3),
        SLOWMO,
        DILOCO,
    ],
    "pipesgd": [
        PipeSGDSettings(pipeline_steps=3, damped_rank=4, sent_rank=2),
        FORECAST,
    ],
    "sgp": [SGPSettings(tau=1), SGPSettings(average_rounds=7), SENT_AHEAD],
}
VARIANTS = {
    "adpsgd": [ADPSGDSettings(exchange_steps=steps) for steps in (0, 1, 4)],
    "dpsgd": [
        DPSGDSettings(),
        DPSGDSettings(mixing="after"),
        DPSGDSettings(neighbours="bipartite-exponential"),
        DPSGDSettings(neighbours="complete", mixing="after"),
        DPSGDSettings(mixing="after", correction="d2"),
    ],
    "easgd": [
        EASGDSettings(communication_period=1),
        EASGDSettings(communication_period=3, moving_rate=0.5, centre_shards=2),
        EASGDSettings(centre_update="synchronous", communication_period=2),
    ],
    "parameter-server": [
        ParameterServerSettings(),
        ParameterServerSettings(servers=1, push_steps=0),
        ParameterServerSettings(push_steps=3, staleness_bound=2),
    ],
    "preduce": [PReduceSettings(size, steps) for size in (2, 3, 4) for steps in (0, 2)],
}
"""The variants of these algorithms, for the tests that check which weights they conserve."""

SCHEDULES = {
    "lasgd": [
        LASGDSettings(tau_max=0),
        LASGDSettings(tau_max=5),
        LASGDSettings(tau_max=2, compression="4bit"),
        LASGDSettings(tau_max=4, gradient_point=0.3, compression="float16"),
        LASGDSettings(tau_max=2, elastic_alpha=0.5, elastic_beta=0.7),
    ],
    "localsgd": [LocalSGDSettings(local_steps=3, compression="bfloat16"), DILOCO_ROUNDED, SPARSELOCO],
    "pipesgd": [
        PipeSGDSettings(compression="2bit:hadamard", look_ahead=1.0),
        PipeSGDSettings(compression="8bit", forecast=True),
    ],
    "sgp": [
        SGPSettings(num_peers=2),
        SGPSettings(two_peer_rounds=5),
        SGPSettings(graph="bipartite-exponential"),
        SGPSettings(graph="ring"),
        SGPSettings(graph="complete"),
        SGPSettings(graph="random"),
        SGPSettings(tau=2, graph="random"),
        SGPSettings(tau=3, average_rounds=4),
        SGPSettings(tau=1, num_peers=2),
        SGPSettings(tau=1, graph="bipartite-exponential"),
        SGPSettings(tau=1, graph="complete"),
        SGPSettings(tau=1, biased=True),
        SGPSettings(tau=1, momentum_correction=0.2),
        SGPSettings(slot_patience_seconds=0.0),
        SGPSettings(tau=1, slot_patience_seconds=0.0, graph="ring"),
        SGPSettings(tau=1, slot_patience_seconds=0.001, num_peers=2),
        SGPSettings(tau=1, send_ahead=True, graph="n-peer-exponential", num_peers=2, average_rounds=3),
    ],
}
"""Settings that change what is sent or which ranks wait. Only the comparison with the oracle uses them."""

UNBOUNDED_STALENESS = {EASGD, EASGD_SHARED, ADPSGD, ADPSGD_BLOCKING, SERVERS, PREDUCE, PREDUCE_BLOCKING}
"""Settings that put no bound on how many steps one rank may be ahead of another."""

TIMING_DEPENDENT = {LASGDSettings(tau_max=3), SGPSettings(tau=1), STALE_SYNCHRONOUS, *UNBOUNDED_STALENESS}
"""Settings with which the result of a run depends on how long messages take."""

MOVES_THE_MEAN = {
    *(LAGGING_CENTRE, SCHEDULES["lasgd"][-1], SLOWMO, DILOCO, DILOCO_ROUNDED, SPARSELOCO),
    *(EASGD, EASGD_SHARED, EASGD_SYNCHRONOUS),
}
"""Settings with which something other than gradients moves the mean of the workers, even if there is only one."""

ONE_PER_FAMILY = ("allreduce-0", "lasgd-0", "sgp-1", "adpsgd-0", "localsgd-3", "pipesgd-0")
"""The trials that an expensive test keeps in the short run. Each communicates in a different way."""

Trial = tuple[AlgorithmSpec, Any]
"""An algorithm and its settings, which are None if the algorithm has none."""


def trials(
    *,
    with_oracle: bool = False,
    timing_independent: bool = False,
    among_hosts: bool = False,
    but: tuple[object, ...] = (),
) -> list[Any]:
    """Returns the values for a test's `trial` parameter, leaving out the algorithms and settings in `but`.

    Trials from `EXTRA_SETTINGS` are marked `further_settings`. `conftest.py` explains where they run.
    """
    chosen = []
    for spec in algorithms.specs().values():
        if (
            (with_oracle and spec.oracle is None)
            or (among_hosts and not spec.among_hosts)
            or spec.name in but
        ):
            continue
        for number, settings in enumerate(
            [spec.settings() if spec.settings else None, *EXTRA_SETTINGS.get(spec.name, [])]
        ):
            if settings not in but and not (timing_independent and settings in TIMING_DEPENDENT):
                marks = [pytest.mark.further_settings] if number else []
                chosen.append(pytest.param((spec, settings), id=f"{spec.name}-{number}", marks=marks))
    return chosen


def with_hosts(**which: Any) -> list[Any]:
    """Returns values for `trial` and `worker`: those of `trials`, and again with hosts as workers where supported."""
    return [
        pytest.param(each.values[0], worker, id=f"{each.id}-{worker}", marks=each.marks)
        for worker in ("process", "host")
        for each in trials(**which, among_hosts=worker == "host")
    ]


def schedules() -> list[Any]:
    """Returns values for `trial` from `SCHEDULES`. Each is named after the settings that differ from the defaults."""
    chosen = []
    for name, all_settings in SCHEDULES.items():
        spec = algorithms.spec(name)
        defaults = vars(spec.settings())
        for settings in all_settings:
            changed = [f"{key}={value}" for key, value in vars(settings).items() if value != defaults[key]]
            title = "-".join([name, *changed])
            chosen.append(pytest.param((spec, settings), id=title, marks=pytest.mark.further_settings))
    return chosen


def keywords(trial: Trial) -> dict[str, Any]:
    """Returns the trial's settings as keyword arguments for `DistributedOptimizer`."""
    return keywords_of(trial[1]) if trial[1] else {}


def keywords_of(settings: Any) -> dict[str, Any]:
    """Returns an algorithm's settings under the names that `DistributedOptimizer` takes."""
    shared = {alias.setting: alias.shared.name for alias in settings.ALIASES if alias.hides_setting}
    return {shared.get(item.name, item.name): getattr(settings, item.name) for item in fields(settings)}
