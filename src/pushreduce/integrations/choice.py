"""An algorithm's settings from keyword arguments, checked as the command line checks them."""

from __future__ import annotations

import difflib
from dataclasses import fields
from typing import Any

from pushreduce import algorithms
from pushreduce.settings import file, section
from pushreduce.settings.section import SettingsError


def settings_of(algorithm: str, given: dict[str, Any]) -> Any:
    """The section of the algorithm with `given` in it and defaults for the rest; None: it has no settings.

    Raises:
        SettingsError: a ValueError in one line: no such algorithm, a name that is unknown or another algorithm's, a
            value of the wrong type or out of range, or settings that contradict each other.
    """
    try:
        spec = algorithms.spec(algorithm)
    except ValueError as error:
        raise SettingsError(str(error)) from None
    own = {item.name for item in fields(spec.settings)} if spec.settings is not None else set()  # type: ignore[arg-type]
    for name in given.keys() - own:
        _refuse(name, algorithm, own)
    if spec.settings is None:
        return None
    made = file.dataclass_from_values(spec.settings, given)
    section.check(made)
    return made


def _refuse(name: str, algorithm: str, own: set[str]) -> None:
    owners = [
        spec.name
        for spec in algorithms.specs().values()
        if spec.settings is not None and name in {item.name for item in fields(spec.settings)}  # type: ignore[arg-type]
    ]
    if owners:
        raise SettingsError(
            f"{name} has an effect only with {' or '.join(owners)}, not with {algorithm}: remove it"
        )
    similar = difflib.get_close_matches(name, own, n=1)
    if similar:
        raise SettingsError(f"{algorithm} has no setting {name}: did you mean {similar[0]}?")
    known = f"known are {', '.join(sorted(own))}" if own else "it has none"
    raise SettingsError(f"{algorithm} has no setting {name}: {known}")
