"""Keeps track of the files that the user has named as `--model` and `--dataset`, and executes only those."""

from __future__ import annotations

import inspect
import os
import symtable
import warnings
from functools import cache
from importlib.util import decode_source
from pathlib import Path
from types import ModuleType
from typing import Any

from pushreduce.settings import user_file
from pushreduce.settings.section import SettingsError
from pushreduce.settings.spelling import is_python_file
from pushreduce.workloads.settings import DataSettings

OPTIONS = ("--model", "--dataset")
DATA_SEED = 0
"""The seed with which a file is executed and builds its data sets. All ranks and all runs thus get the same data."""
_NAMED: set[Path] = set()


def register_named_by_user(word: str, option: str) -> str:
    """Allows this process to execute the file that `word` names, if it names one, and returns `word`.

    `word` must never come from stored settings. It raises SettingsError if the file is missing.
    """
    if is_python_file(word):
        _NAMED.add(user_file.find(word, option))
    return word


def by_option(settings: DataSettings) -> dict[str, str]:
    """Returns the files that the settings name, by their options."""
    words = zip(OPTIONS, (settings.model or "", settings.dataset), strict=True)
    return {option: word for option, word in words if is_python_file(word)}


def refuse_unnamed(settings: DataSettings) -> None:
    """Raises SettingsError if the settings name a file that the user has not."""
    if missing := [f"{option} {word}" for option, word in by_option(settings).items() if not _is_named(word)]:
        raise SettingsError(
            f"stored settings cannot execute a file that the command line does not name: add {' '.join(missing)}"
        )


def _is_named(word: str) -> bool:
    return Path(os.path.abspath(word)) in _NAMED


def defines(word: str, name: str) -> bool:
    """Returns whether `word` is a file that defines or imports this name. It does not execute the file.

    Executing it would import torch, and start whatever the file does, in every program that reads a command line.
    """
    if not is_python_file(word) or not _is_named(word):
        return False
    try:
        with warnings.catch_warnings(action="ignore"):
            symbol = symtable.symtable(decode_source(Path(word).read_bytes()), word, "exec").lookup(name)
    except KeyError, OSError, SyntaxError, ValueError:  # Executing the file reports a mistake in it.
        return False
    return symbol.is_assigned() or symbol.is_imported()


def module_of(word: str) -> ModuleType:
    """Returns the module of a file that has passed `refuse_unnamed`. It is executed once, or raises SettingsError."""
    assert _is_named(word)
    return _execute(Path(os.path.abspath(word)))


@cache
def _execute(path: Path) -> ModuleType:
    from pushreduce.workloads.components.seeding import seeded_globally  # It imports torch.

    with user_file.explaining(f"{path} cannot be loaded", path), seeded_globally(DATA_SEED):
        return user_file.execute(path)


def call(word: str, name: str, **offered: Any) -> Any:
    """Calls a file's function with those of the `offered` arguments that it names, or raises SettingsError."""
    function = getattr(module_of(word), name, None)
    if not callable(function):
        raise SettingsError(f"{word} has no function {name}(): define it")
    with user_file.explaining(f"{name}() of {word} has failed", word):
        wanted = inspect.signature(function).parameters
        return function(**{key: value for key, value in offered.items() if key in wanted})
