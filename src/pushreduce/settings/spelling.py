"""Interprets names and values as people write them, where only one meaning is possible.

For example, `"0.05"` in quotes is a number, `Digits` is the choice `digits`, and `Base-LR` is the name `base_lr`.
Anything else is returned unchanged, so that the strict checks of the caller report it. Text values are never changed.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Container, Iterable, Sequence
from configparser import ConfigParser
from contextlib import suppress
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

_QUOTES = "\"'\u201c\u201d\u201e\u2018\u2019"
"""Straight quotes, and those that word processors put in their place."""
_TO_ASCII = dict.fromkeys(map(ord, "\u2010\u2011\u2013\u2212"), "-") | {
    code + 0xFEE0: chr(code) for code in range(ord("!"), ord("~") + 1)
}
"""Typographic hyphens and minus signs, and the full-width characters of East Asian keyboards."""
_EXACT_INTEGERS = 2**53
"""From here on, a float may differ from the whole number that was written."""
DOTTED_THOUSANDS = r"[-+]?[1-9][0-9]{0,2}\.000"
"""Matches a number such as 10.000, which is ten thousand in much of Europe and ten elsewhere."""
PYTHON_FILE = "FILE.py"
"""The choice that stands for the path of any Python file."""


def is_python_file(value: Any) -> bool:
    """Returns whether the value of a setting is the path of a Python file, and not a name."""
    return isinstance(value, str) and value.endswith(".py")


def is_choice(value: Any, choices: Container[Any]) -> bool:
    """Returns whether `value` is one of the choices, which may include `PYTHON_FILE`."""
    return (PYTHON_FILE if is_python_file(value) else value) in choices


def without_none(annotation: Any) -> tuple[Any, bool]:
    """Returns (T, True) for `T | None`, and (T, False) for any other T."""
    if get_origin(annotation) in (Union, UnionType):
        return next(member for member in get_args(annotation) if member is not NoneType), True
    return annotation, False


def meant_name(word: Any, names: Iterable[Any]) -> Any:
    """Returns the one of `names` that equals `word` apart from case, quotes and separators, or else `word`."""
    names = list(names)
    if not isinstance(word, str) or word in names or is_python_file(word):
        return word
    folded = _folded(word)
    matches = {name for name in names if isinstance(name, str) and _folded(name) == folded}
    return matches.pop() if len(matches) == 1 else word


def similar_options(unknown: str, options: Sequence[str]) -> list[str]:
    """Returns up to three options that are spelt like `unknown`, or that contain its words or its initials."""
    if misspelt := difflib.get_close_matches(unknown, options, n=1, cutoff=0.85):
        return misspelt
    words = re.findall(r"[^-_]+", unknown)
    initials = "".join(word[0] for word in words)  # They lead from --learning-rate to --base-lr.
    words_of = {flag: set(flag.split("-")) for flag in options if flag[:2] == "--" and flag[:5] != "--no-"}
    containing = [flag for flag, own in words_of.items() if words and own.issuperset(words)]
    abbreviating = [flag for flag, own in words_of.items() if len(words) > 1 and initials in own]
    return (containing or abbreviating)[:3] or difflib.get_close_matches(unknown, options, n=1, cutoff=0.7)


def meant_value(value: Any, annotation: Any) -> Any:
    """Returns the value of this type that a word or a parsed YAML value stands for, or else `value`.

    A list stands for a tuple, in the result too.
    """
    inner, is_optional = without_none(annotation)
    word = _bare(value).lower() if isinstance(value, str) else None
    if get_origin(inner) is Literal:
        choice = meant_name("none" if value is None and not is_optional else value, get_args(inner))
        if choice in get_args(inner):
            return choice
    is_text = inner not in (int, float, bool) and get_origin(inner) is None
    if is_optional and word in ("none", "null") and not is_text:
        return None
    if get_origin(inner) is tuple:
        elements = [value] if type(value) in (int, float) else value
        if type(elements) is list:
            return [meant_value(element, get_args(inner)[0]) for element in elements]
    if inner is bool and type(value) in (str, int):
        return ConfigParser.BOOLEAN_STATES.get(word or str(value), value)
    if inner is int and re.fullmatch(DOTTED_THOUSANDS, word or ""):
        return value
    if inner in (int, float):
        number = value if word is None else _number(word)
        if inner is int and type(number) is float and number.is_integer() and abs(number) < _EXACT_INTEGERS:
            return int(number)
        return value if number is None else number
    return value


def number_advice(value: Any) -> str:
    """Returns the end of a message about a number whose comma or dot can mean decimals, thousands or a list."""
    if isinstance(value, str) and re.fullmatch(DOTTED_THOUSANDS, _bare(value)):
        return ": the dot is ambiguous, so write it like 10 or 10000"
    if isinstance(value, str) and re.fullmatch(r"[-+]?[0-9.]+,[0-9.,]+(e[-+]?[0-9]+)?", _bare(value).lower()):
        return ": a comma in a number is ambiguous, so write it like 0.05 or 10000"
    return ""


def _number(word: str) -> int | float | None:
    for kind in (int, float):
        with suppress(ValueError):
            return kind(word)
    return None


def _bare(word: str) -> str:
    return word.strip().strip(_QUOTES).strip().translate(_TO_ASCII)


def _folded(word: str) -> str:
    return re.sub(r"[-\s]", "_", _bare(word).lower())
