"""Ready-made settings files, which `pushreduce recipes` prints and `pushreduce train --recipe NAME` uses.

A recipe is the file NAME.yaml in this folder. Its first line is a comment that describes it.
"""

from __future__ import annotations

from pathlib import Path

from pushreduce.settings.section import SettingsError
from pushreduce.settings.spelling import meant_name

_FOLDER = Path(__file__).parent


def names() -> list[str]:
    """Returns the names of all recipes in alphabetical order."""
    return sorted(path.stem for path in _FOLDER.glob("*.yaml"))


def path_of(name: str) -> Path:
    """Returns the settings file of a recipe.

    Raises:
        SettingsError: if there is no such recipe.
    """
    name = meant_name(name, names())
    if name not in names():
        raise SettingsError(f"there is no recipe named {name!r}: choose one of {', '.join(names())}")
    return _FOLDER / f"{name}.yaml"


def summary_of(name: str) -> str:
    """Returns the one-line description of a recipe."""
    return path_of(name).read_text(encoding="utf-8").splitlines()[0].removeprefix("# ")
