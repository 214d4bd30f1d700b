"""The list of checks. It is derived from the registry, so it also covers a new algorithm or choice."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from typing import Any, Literal, get_args, get_origin

from pushreduce import algorithms
from pushreduce.algorithms.base.shared_settings import (
    ALLREDUCE_WARMUP_STEPS,
    COMPRESSION_RANK,
    STALENESS,
    WireSettings,
)
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.compression.setting import SIXTEEN_BITS
from pushreduce.settings.graphs import GRAPHS
from pushreduce.settings.section import documented_option, leaves, types_of

_SHARED_VALUES = {STALENESS: 2, COMPRESSION_RANK: 2, ALLREDUCE_WARMUP_STEPS: 3}
"""The value that is tried for each option that several algorithms share."""


@dataclass(frozen=True)
class Check:
    """One configuration of an algorithm."""

    spec: AlgorithmSpec
    settings: Any
    """The algorithm's own settings, or None if it has none."""
    worker: str = "process"
    dtype: str = "float64"

    @property
    def title(self) -> str:
        """The algorithm's name, followed by the options that select this configuration in `pushreduce train`."""
        words = [self.spec.name]
        if self.settings is not None:
            defaults = dict(leaves(type(self.settings)()))
            for name, value in leaves(self.settings):
                if value != defaults[name]:
                    option = documented_option(self.settings, name)
                    words += [option] if value is True else [option, str(value)]
        if self.worker != "process":
            words += ["--worker", self.worker]
        return " ".join(words)

    @property
    def wire_dtype(self) -> str | None:
        """The 16-bit dtype to which messages are rounded, if any."""
        name = self.settings.compression if isinstance(self.settings, WireSettings) else None
        return name if name in SIXTEEN_BITS else None


def all_checks() -> list[Check]:
    """Returns the checks of all registered algorithms.

    Every variant runs in float64, where the smallest mistake shows. Devices and backends have other code for float32,
    in which most models train, so the defaults, the half-precision messages and the forecast run in float32 too.
    """
    checks = []
    for spec in algorithms.specs().values():
        default = Check(spec, spec.settings() if spec.settings else None)
        variants = [replace(default, settings=settings) for settings in _variants(default.settings)]
        checks += [default, *variants]
        if spec.among_hosts:
            checks.append(replace(default, worker="host"))
        repeated = [
            check for check in variants if check.wire_dtype or getattr(check.settings, "forecast", False)
        ]
        checks += [replace(check, dtype="float32") for check in (default, *repeated)]
    return checks


def _variants(defaults: Any) -> Iterator[Any]:
    """Yields settings in which one shared option, one choice or the forecast differs from `defaults`."""
    if defaults is None:
        return
    changes: list[tuple[str, Any]] = [
        (alias.setting, _SHARED_VALUES[alias.shared])
        for alias in defaults.ALIASES
        if alias.shared in _SHARED_VALUES
    ]
    annotations = types_of(type(defaults))
    for item in fields(defaults):
        if get_origin(annotations[item.name]) is Literal:
            changes += [(item.name, choice) for choice in get_args(annotations[item.name])]
        elif item.name == "compression" and isinstance(defaults, WireSettings):
            changes += [(item.name, dtype) for dtype in SIXTEEN_BITS]
        elif item.name == "graph":
            changes += [(item.name, graph) for graph in GRAPHS if graph != defaults.default_graph]
        elif item.name == "forecast":
            changes.append((item.name, True))
    for name, value in changes:
        if value != getattr(defaults, name):
            conditions = {
                rule.condition: rule.allowed[0]
                for rule in defaults.ONLY_WITH
                if name in rule.names and getattr(defaults, rule.condition) not in rule.allowed
            }
            conditions |= defaults.COMPANIONS.get((name, value), {})
            yield replace(defaults, **conditions, **{name: value})
