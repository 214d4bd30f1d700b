"""Imports the spec of an algorithm from a user's file or from an installed package.

A plug-in is imported only when its algorithm is asked for, so a broken or slow one cannot affect other algorithms.
"""

from __future__ import annotations

import keyword
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from pushreduce.algorithms.base.spec import AlgorithmSpec, load
from pushreduce.settings import user_file
from pushreduce.settings.section import Section, SettingsError, types_of

if TYPE_CHECKING:
    from importlib.metadata import EntryPoints


@cache
def installed() -> EntryPoints:
    """Returns the entry points of all installed algorithms, without importing them."""
    from importlib.metadata import entry_points  # This import is slow.

    return entry_points(group="pushreduce.algorithms")


def from_package(name: str) -> AlgorithmSpec:
    """Returns the spec of one of the `installed` algorithms, or raises SettingsError."""
    entry, *others = installed().select(name=name)
    if others:
        raise SettingsError(
            f"{entry.value} and {others[0].value} are both installed as {name}: uninstall one"
        )
    spec = _checked(entry.load, f"the installed plug-in {entry.value}")
    if spec.name != name:
        raise SettingsError(f"{entry.value} is named {spec.name}, but its entry point is {name}: rename one")
    return spec


@cache
def from_file(path: Path) -> AlgorithmSpec:
    """Executes the Python file at an absolute path once, and returns its `SPEC`. Raises SettingsError."""
    return _checked(lambda: getattr(user_file.execute(path), "SPEC", None), str(path))


def _checked(import_spec: Callable[[], object], source: str) -> AlgorithmSpec:
    """Imports a spec and its parts, so that the ranks can report a mistake together before they start."""
    with user_file.explaining(f"{source} cannot be loaded", source):
        spec = import_spec()
        if not isinstance(spec, AlgorithmSpec):
            raise TypeError("it must supply SPEC = AlgorithmSpec(...)")
        if not spec.section.isidentifier() or keyword.iskeyword(spec.section):
            raise ValueError(f"the name {spec.name!r} must be a Python identifier, which may have hyphens")
        if spec.settings is not None:
            if "__dataclass_fields__" not in vars(spec.settings) or not isinstance(spec.settings(), Section):
                raise TypeError("its settings must be a dataclass that derives from Section")
            types_of(spec.settings)
        if missing := load(spec.implementation).__abstractmethods__:
            raise TypeError(f"its implementation must define {', '.join(sorted(missing))}")
        for name in ("payload_model_sizes", "memory_model_sizes"):
            if isinstance(getattr(spec, name), int | float):
                raise TypeError(f"its {name} must be a function of the settings")
        if spec.oracle is not None:
            load(spec.oracle)
    return spec
