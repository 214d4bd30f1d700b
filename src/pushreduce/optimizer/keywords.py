"""Builds an algorithm's settings from keyword arguments, with the same checks as on the command line."""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields
from functools import wraps
from typing import Any, NoReturn, get_args

from pushreduce import algorithms
from pushreduce.algorithms.auto.candidates import SCALED, WHITENED
from pushreduce.algorithms.base.spec import AlgorithmSpec
from pushreduce.compression.setting import compression_named
from pushreduce.settings import file, section
from pushreduce.settings.error_text import listed
from pushreduce.settings.graphs import GRAPHS
from pushreduce.settings.section import SettingsError, is_hidden, types_of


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
    if not isinstance(value := given.get("compression"), str | None):  # Horovod's keyword takes a class.
        raise SettingsError(
            f'compression must be a string, but is {value!r}: pass one such as "none", "float16", "bfloat16" or "2bit"'
        )
    with keyword_spelling(algorithm):
        made = file.dataclass_from_values(spec.settings, given)
        section.check(made)
    return made


def check_automatic(algorithm: str, given: dict[str, Any], worker: str, *, is_sharded: bool = False) -> None:
    """Raises SettingsError if `auto`, `forecast` or `streaming` comes with arguments that it cannot have."""
    if problem := algorithms.problem_with_forecast(algorithm, given, needs_local_steps=is_sharded):
        raise SettingsError(problem)
    if others := sorted(given.keys() - algorithms.SETTINGS_OF_AUTO):
        raise SettingsError(
            f'algorithm="{algorithm}" chooses its own settings: remove {listed(others, "and")}, or name another '
            "algorithm"
        )
    if given.get("pace", "equal") not in ("equal", "own"):
        raise SettingsError(f'pace is {given["pace"]!r}: pass "equal" or "own"')
    if given.get("outer", SCALED) not in (SCALED, WHITENED):
        raise SettingsError(
            f'outer is {given["outer"]!r}: pass "{SCALED}" or "{WHITENED}", or algorithm="localsgd"'
        )
    if worker not in ("process", "host"):
        raise SettingsError(
            f'worker is {worker!r}: remove it, because algorithm="{algorithm}" chooses the workers'
        )


def check_division(given: dict[str, Any], divides: bool, is_sharded: bool, *, has_own_choice: bool) -> None:
    """Raises SettingsError if the keywords do not suit `divide_batches`.

    Args:
        has_own_choice: whether `streaming` or `join` decides on the pace.
    """
    if not divides and given.get("only_worker") is not None:
        raise SettingsError("only_worker has no effect unless the ranks divide each batch: remove it")
    if divides and is_sharded:
        raise SettingsError(
            "the ranks of a sharded model cannot compute unequal parts: remove divide_batches"
        )
    if divides and given.get("pace") == "own" and not has_own_choice:
        raise SettingsError('ranks that divide each batch take the same steps: remove pace="own"')


@contextmanager
def keyword_spelling(algorithm: str) -> Iterator[None]:
    """Rewrites the algorithm's options in a ValueError as keywords, so that `--tau-max 0` becomes `tau_max=0`."""
    try:
        yield
    except ValueError as error:
        spec = algorithms.spec(algorithm)
        error.args = tuple(
            _as_keywords(argument, spec) if isinstance(argument, str) else argument for argument in error.args
        )
        raise


def _as_keywords(message: str, spec: AlgorithmSpec) -> str:
    hints = types_of(spec.settings) if spec.settings is not None else {}
    choices = {choice for hint in hints.values() for choice in get_args(hint) if isinstance(choice, str)}
    choices.update(GRAPHS)

    def rewrite(match: re.Match[str]) -> str:
        name = match[1].replace("-", "_")
        word = match[2] or ""
        if name not in _keywords(spec):
            return match[0]
        if word in choices or (name == "compression" and _names_a_compression(word)):
            return f'{name}="{word}"'
        return f"{name}={word}" if word[:1].isdigit() else f"{name} {word}".rstrip()

    return re.sub(r"--([a-z][a-z0-9-]*)(?: (\w[\w-]*(?::[\w.-]*\w)?))?", rewrite, message)


def _names_a_compression(word: str) -> bool:
    try:
        compression_named(word)
    except SettingsError:
        return False
    return True


def refusing_named_parameters[**P](constructor: Callable[P, None]) -> Callable[P, None]:
    """Explains Horovod's keyword `named_parameters`, before Python can complain that the model is missing."""

    @wraps(constructor)
    def checked(*arguments: P.args, **keywords: P.kwargs) -> None:
        if "named_parameters" in keywords:
            raise SettingsError(
                "DistributedOptimizer does not take named_parameters: remove it and pass the model as the second "
                "argument"
            )
        constructor(*arguments, **keywords)

    return checked


def _keywords(spec: AlgorithmSpec) -> set[str]:
    """Returns all keywords that an algorithm accepts, including the hidden ones."""
    if spec.settings is None:
        return set()
    own = {item.name for item in fields(spec.settings)}  # type: ignore[arg-type]  # It is a dataclass.
    return own | {alias.shared.name for alias in spec.settings.ALIASES}


def _refuse(name: str, spec: AlgorithmSpec) -> NoReturn:
    if name == "pace":
        raise SettingsError(f'{spec.name} has no setting pace: pass algorithm="streaming", or remove it')
    if owners := [
        other_spec.name for other_spec in algorithms.specs().values() if name in _keywords(other_spec)
    ]:
        raise SettingsError(
            f"{name} has an effect only with {listed(owners, 'or')}, not with {spec.name}: remove it"
        )
    shown = sorted(
        keyword for keyword in _keywords(spec) if spec.settings and not is_hidden(spec.settings, keyword)
    )
    if similar := difflib.get_close_matches(name, shown, n=1):
        raise SettingsError(f"{spec.name} has no setting {name}: did you mean {similar[0]}?")
    known = f"its settings are {', '.join(shown)}" if shown else "it has none"
    raise SettingsError(f"{spec.name} has no setting {name}: {known}")
