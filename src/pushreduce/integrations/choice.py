"""Builds an algorithm's settings from keyword arguments, with the same checks as on the command line."""

from __future__ import annotations

import difflib
from dataclasses import fields
from typing import Any, NoReturn

from pushreduce import algorithms
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.settings import file, section
from pushreduce.settings.section import SettingsError, is_hidden


def settings_of(algorithm: str, given: dict[str, Any]) -> Any:
    """Returns the algorithm's settings with the given values, or None if the algorithm has no settings.

    Raises:
        SettingsError: if the algorithm is unknown, a name is unknown or belongs to another algorithm, a value has the
            wrong type or is out of range, or settings contradict each other. It is a ValueError.
    """
    try:
        spec = algorithms.spec(algorithm)
    except ValueError as error:
        raise SettingsError(str(error)) from None
    for name in given.keys() - _keywords(spec):
        _refuse(name, spec)
    if spec.settings is None:
        return None
    made = file.dataclass_from_values(spec.settings, given)
    section.check(made)
    return made


def _keywords(spec: AlgorithmSpec) -> set[str]:
    """Returns all keywords that an algorithm accepts, including the hidden ones."""
    if spec.settings is None:
        return set()
    own = {item.name for item in fields(spec.settings)}  # type: ignore[arg-type]  # It is a dataclass.
    return own | {alias.shared.name for alias in spec.settings.ALIASES}


def _refuse(name: str, spec: AlgorithmSpec) -> NoReturn:
    if owners := [each.name for each in algorithms.specs().values() if name in _keywords(each)]:
        raise SettingsError(
            f"{name} has an effect only with {' or '.join(owners)}, not with {spec.name}: remove it"
        )
    shown = sorted(each for each in _keywords(spec) if spec.settings and not is_hidden(spec.settings, each))
    if similar := difflib.get_close_matches(name, shown, n=1):
        raise SettingsError(f"{spec.name} has no setting {name}: did you mean {similar[0]}?")
    known = f"its settings are {', '.join(shown)}" if shown else "it has none"
    raise SettingsError(f"{spec.name} has no setting {name}: {known}")
