"""Every registered algorithm, for tests that hold of all: with its default settings, and with those that `MORE` has.

A new room is tested by being in the catalogue of algorithms.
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

LAGS = LASGDSettings(tau_max=1, elastic_beta=0.5)
"""A centre that remembers lags behind the mean: one worker is no plain SGD, and every round moves the workers."""
SLOWMO = LocalSGDSettings(local_steps=4, outer="slowmo", num_fragments=2, averaged_steps=3)
DILOCO = LocalSGDSettings(local_steps=3, delay_steps=2, outer="nesterov", outer_lr=0.7, outer_momentum=0.9)
DILOCO_ROUNDED = replace(DILOCO, num_fragments=2, wire_dtype="float16")
GRADIENTS_ROUNDED = AllReduceSettings(wire_dtype="bfloat16")
"""What rounding takes from the last gradients waits for the next ones."""
EASGD = EASGDSettings()
EASGD_SHARED = EASGDSettings(communication_period=1, moving_rate=0.5, centre_shards=1)
EASGD_TOGETHER = EASGDSettings(centre_update="synchronous", communication_period=3)
ADPSGD, ADPSGD_AT_ONCE = ADPSGDSettings(), ADPSGDSettings(exchange_steps=0)
SERVERS, STALE_SYNCHRONOUS = (
    ParameterServerSettings(),
    ParameterServerSettings(servers=1, push_steps=0, staleness_bound=1),
)
PREDUCE, PREDUCE_AT_ONCE = PReduceSettings(), PReduceSettings(group_steps=0)
MORE = {
    "preduce": [PREDUCE_AT_ONCE],
    "parameter-server": [STALE_SYNCHRONOUS],
    "adpsgd": [ADPSGD_AT_ONCE],
    "dpsgd": [
        DPSGDSettings(mixing="after", neighbours="bipartite-exponential"),
        DPSGDSettings(mixing="after", correction="d2"),
    ],
    "easgd": [EASGD_SHARED, EASGD_TOGETHER],
    "allreduce": [GRADIENTS_ROUNDED],
    "lasgd": [
        LASGDSettings(tau_max=3),
        LAGS,
        LASGDSettings(wire_dtype="bfloat16"),
        LASGDSettings(gradient_point=0.65),
    ],
    "localsgd": [
        LocalSGDSettings(local_steps=4, delay_steps=4, num_fragments=2, averaged_steps=3),
        SLOWMO,
        DILOCO,
    ],
    "pipesgd": [PipeSGDSettings(pipeline_steps=3, sent_rank=2)],
    "sgp": [SGPSettings(tau=1), SGPSettings(average_rounds=7)],
}
FORMS = {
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
"""What these algorithms can be, for tests of what weights they conserve."""

SCHEDULES = {
    "lasgd": [
        LASGDSettings(tau_max=0),
        LASGDSettings(tau_max=5),
        LASGDSettings(tau_max=4, gradient_point=0.3, wire_dtype="float16"),
        LASGDSettings(tau_max=2, elastic_alpha=0.5, elastic_beta=0.7),
    ],
    "localsgd": [LocalSGDSettings(local_steps=3, wire_dtype="bfloat16"), DILOCO_ROUNDED],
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
    ],
}
"""Settings that decide who sends what to whom, and who waits, beside `MORE`: for the equality with the oracle alone."""

AT_OWN_PACE = {EASGD, EASGD_SHARED, ADPSGD, ADPSGD_AT_ONCE, SERVERS, PREDUCE, PREDUCE_AT_ONCE}
"""Settings with which nothing keeps ranks within some steps of each other."""

DEPENDS_ON_TIME = {LASGDSettings(tau_max=3), SGPSettings(tau=1), STALE_SYNCHRONOUS, *AT_OWN_PACE}
"""Settings with which a run is another one where messages take another time."""

MOVES_THE_MEAN = {
    *(LAGS, SCHEDULES["lasgd"][-1], SLOWMO, DILOCO, DILOCO_ROUNDED),
    *(EASGD, EASGD_SHARED, EASGD_TOGETHER),
}
"""Settings with which something else than gradients moves the mean of the workers, and one worker alone, too."""

Trial = tuple[AlgorithmSpec, Any]
"""An algorithm and its settings; None: it has none."""


def trials(
    *,
    with_oracle: bool = False,
    whatever_the_time: bool = False,
    among_hosts: bool = False,
    but: tuple[str, ...] = (),
) -> list[Any]:
    """Parameters `trial` of a test; `but`: names of algorithms that it does not hold of.

    Those of `MORE` are marked `further_settings`; see `conftest.py` for where they run.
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
            [spec.settings() if spec.settings else None, *MORE.get(spec.name, [])]
        ):
            if not (whatever_the_time and settings in DEPENDS_ON_TIME):
                marks = [pytest.mark.further_settings] if number else []
                chosen.append(pytest.param((spec, settings), id=f"{spec.name}-{number}", marks=marks))
    return chosen


def with_hosts(**which: Any) -> list[Any]:
    """Parameters `trial` and `worker`: those of `trials`, and hosts as workers where there can be any."""
    return [
        pytest.param(each.values[0], worker, id=f"{each.id}-{worker}", marks=each.marks)
        for worker in ("process", "host")
        for each in trials(**which, among_hosts=worker == "host")
    ]


def schedules() -> list[Any]:
    """Parameters `trial` likewise, of `SCHEDULES`, called by what differs from the defaults."""
    chosen = []
    for name, all_settings in SCHEDULES.items():
        spec = algorithms.spec(name)
        defaults = vars(spec.settings())
        for settings in all_settings:
            changed = [f"{key}={value}" for key, value in vars(settings).items() if value != defaults[key]]
            chosen.append(pytest.param((spec, settings), id="-".join([name, *changed])))
    return chosen


def keywords(trial: Trial) -> dict[str, Any]:
    """Its settings as `DistributedOptimizer` takes them."""
    settings = trial[1]
    return {item.name: getattr(settings, item.name) for item in fields(settings)} if settings else {}
