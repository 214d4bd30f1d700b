"""The registry of algorithms. Outside an algorithm's package and `auto/`, no other source file names it.

Importing the registry is cheap, because implementations, oracles and cost models are imported on demand.
"""

from __future__ import annotations

from typing import Any

from pushreduce.algorithms import (
    adpsgd,
    allreduce,
    dpsgd,
    easgd,
    lasgd,
    localsgd,
    parameter_server,
    pipesgd,
    powersgd,
    preduce,
    sgp,
)
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.algorithms.base.spec import load as load

_SPECS: dict[str, AlgorithmSpec] = {}
DEFAULT = lasgd.SPEC.name
"""The name of the default algorithm."""
AUTO = "auto"
"""The name that asks for a choice among the algorithms (`auto/choice.py`). It has no spec."""


def register(spec: AlgorithmSpec) -> None:
    """Registers an algorithm under its name for this process. Call it before the settings are parsed.

    Raises:
        ValueError: if another algorithm has the same name.
    """
    if _SPECS.setdefault(spec.name, spec) is not spec:
        raise ValueError(f"an algorithm named {spec.name} is registered already: choose another name")


register(allreduce.SPEC)
register(lasgd.SPEC)
register(sgp.SPEC)
register(dpsgd.SPEC)
register(adpsgd.SPEC)
register(preduce.SPEC)
register(localsgd.SPEC)
register(pipesgd.SPEC)
register(powersgd.SPEC)
register(easgd.SPEC)
register(parameter_server.SPEC)


def specs() -> dict[str, AlgorithmSpec]:
    """Returns all registered algorithms by name, in the order of registration."""
    return dict(_SPECS)


def spec(name: str) -> AlgorithmSpec:
    """Returns the spec of the algorithm with this name.

    Raises:
        ValueError: if no such algorithm is registered.
    """
    if name not in _SPECS:
        raise ValueError(f"no algorithm is named {name}: choose one of {', '.join(_SPECS)}")
    return _SPECS[name]


def problem_with_sharding(name: str, settings: Any) -> str:
    """Returns why the algorithm, with these settings or its defaults, cannot train a sharded model, or ""."""
    allows = spec(name).allows_sharding
    if allows is None:
        others = ", ".join(each.name for each in _SPECS.values() if each.allows_sharding)
        return f"{name} cannot train a model that FSDP shards: choose {others} or {AUTO}"
    if settings is not None and not allows(settings):
        return "no rank of a sharded model has whole gradients to average: remove --allreduce-warmup-steps"
    return ""
