"""Writes settings and other frozen dataclasses as YAML, and reads them back with strict type checks.

`yaml_text.py` has the syntax and the limits of a file, and `spelling.py` interprets names and values that are written
in another way than the program would write them.
"""

from __future__ import annotations

import re
import reprlib
import types
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import MISSING, asdict, fields, is_dataclass
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import yaml

from pushreduce.settings import yaml_text
from pushreduce.settings.error_text import listed
from pushreduce.settings.format_version import FORMAT_KEY, FormatError, with_format
from pushreduce.settings.section import Alias, SettingsError, option, types_of
from pushreduce.settings.spelling import (
    is_choice,
    meant_name,
    meant_value,
    number_advice,
    similar_options,
    without_none,
)
from pushreduce.settings.text_file import read_small_text

Migration = Callable[[Any], Any]
"""Converts the parsed content of a file to the current format."""

_MAX_LISTED = 30
"""The largest number of names that a message lists. If there are more, it refers to --help."""
_shortened = reprlib.Repr()
_shortened.maxlevel = 2
_shortened.maxstring = 200
_brief = _shortened.repr
"""Like `repr`, but shortens long values."""


class UnreadableFileError(SettingsError):
    """A file cannot be opened or is empty. The message has no remedy, because that depends on its origin."""


class MissingKeysError(SettingsError):
    """Keys that have no default are missing."""


def to_yaml(settings: Any, *, versioned: bool = False) -> str:
    """Returns all fields of a dataclass in the order of their definition, after the format version if `versioned`."""
    content = with_format(asdict(settings)) if versioned else asdict(settings)
    return yaml_text.dump(content)


def load_dataclass[T](dataclass: type[T], path: Path, *, kind: str, migrate: Migration | None = None) -> T:
    """Returns the dataclass that the file at `path` holds. Error messages call the file a `kind`.

    Raises:
        SettingsError: if the file cannot be read, or for the reasons of `dataclass_from_yaml`.
    """
    return dataclass_from_yaml(dataclass, read_text(path, kind), source=str(path), migrate=migrate)


def load_values(dataclass: type, path: Path, *, kind: str, migrate: Migration | None = None) -> Any:
    """Returns the content that `load_dataclass` would check. It has no defaults, and may have unknown names.

    Raises:
        SettingsError: if the file cannot be read or is not valid YAML, or if `migrate` refuses the format.
    """
    return values_from_yaml(dataclass, read_text(path, kind), source=str(path), migrate=migrate)


def load_nodes(path: Path, *, kind: str) -> yaml.Node | None:
    """Returns the result of `yaml_text.parse_nodes` for a file. It raises SettingsError as `load_values` does."""
    text = read_text(path, kind)
    with _naming(str(path)):
        return yaml_text.parse_nodes(text)


def values_from_yaml(dataclass: type, text: str, *, source: str, migrate: Migration | None = None) -> Any:
    """Returns the unchecked content of a YAML text, as `load_values` does for a file."""
    with _naming(source):
        return _content(dataclass, text, migrate)


def dataclass_from_yaml[T](
    dataclass: type[T], text: str, *, source: str, migrate: Migration | None = None
) -> T:
    """Returns a dataclass, which may be nested, with the values in `text` and defaults for the other fields.

    Raises:
        SettingsError: if the text is not valid YAML or exceeds a limit, if a key is repeated, unknown or required but
            missing, if a value has the wrong type or the dataclass refuses it with a ValueError, or if `migrate`
            refuses the format.
    """
    with _naming(source):
        return _build(dataclass, _content(dataclass, text, migrate), dataclass, place="")


def read_text(path: Path, kind: str) -> str:
    """Returns the text of a file of this `kind`, or raises SettingsError."""
    try:
        text = read_small_text(path, max_bytes=yaml_text.MAX_BYTES)
    except OSError as error:
        raise UnreadableFileError(f"{kind} {path} cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise SettingsError(f"{kind} {error}") from error
    # A failed `COMMAND > FILE` leaves an empty file, and the defaults would then describe another job.
    if yaml_text.is_blank(text):
        raise UnreadableFileError(f"{kind} {path} is empty or has only comments")
    return text


def _content(dataclass: type, text: str, migrate: Migration | None) -> Any:
    content = _as_meant(dataclass, yaml_text.parse(text))
    # The type of a value that the migration moves is known only in its new section.
    return content if migrate is None else _as_meant(dataclass, migrate(content))


@contextmanager
def _naming(source: str) -> Iterator[None]:
    """Turns every error in the content of a file into a SettingsError that starts with `source`."""
    try:
        yield
    except yaml.MarkedYAMLError as error:
        line = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        # Some problems are only the second half of a sentence.
        start = f"{error.context}, " if str(error.problem).startswith("but ") else ""
        raise SettingsError(f"{source}{line}: {start}{error.problem}") from error
    except yaml.YAMLError as error:
        raise SettingsError(f"{source}: {' '.join(str(error).split())}") from error
    except MissingKeysError as error:
        raise MissingKeysError(f"{source}: {error}") from error
    except (SettingsError, FormatError) as error:
        raise SettingsError(f"{source}: {error}") from error
    except (
        ValueError,
        LookupError,
        AttributeError,
        RecursionError,
    ) as error:  # The yaml package raises these for values such as `!!int abc`.
        raise SettingsError(
            f"{source}: a value cannot be read ({type(error).__name__}): correct it"
        ) from error


def dataclass_from_values[T](dataclass: type[T], values: dict[str, Any]) -> T:
    """Builds a dataclass from Python values, whose types must be right. A tuple may stand for a list.

    Raises:
        SettingsError: for the reasons of `dataclass_from_yaml`, or if a name is one that only files have.
    """
    for shared, alias in _aliases(dataclass).items():
        if alias.hides_setting and alias.setting in values:
            raise SettingsError(f"{alias.setting} is a name in settings files only: pass {shared}")
    plain = {name: list(value) if type(value) is tuple else value for name, value in values.items()}
    return _build(dataclass, plain, dataclass, place="")


def _as_meant(section: type, content: Any, place: str = "") -> Any:
    """Returns parsed content in which the names and values of `section` have their proper spelling and type."""
    if content is None:  # The file or the section is empty, or has only comments.
        return {}
    if not isinstance(content, dict):
        return content
    types_by_name = _types_by_name(section)
    types_by_name |= {name: types_by_name.get(alias.setting) for name, alias in _aliases(section).items()}
    if not place:
        types_by_name.setdefault(FORMAT_KEY, int)
    meant = {}
    for key, value in content.items():
        name = meant_name(key, types_by_name)
        if name in meant:
            raise SettingsError(f"{place}{name} is given twice, in different spellings: keep one")
        annotation = types_by_name.get(name)
        if isinstance(annotation, type) and is_dataclass(annotation):
            meant[name] = _as_meant(annotation, value, f"{place}{name}.")
        else:
            meant[name] = meant_value(value, annotation)
    return meant


def _build[T](section: type[T], content: Any, root: type, place: str) -> T:
    """Builds `section` from `content`, which is found at `place` in the file of the dataclass `root`."""
    if not isinstance(content, dict):
        where = f"section {place.rstrip('.')}" if place else "the file"
        raise SettingsError(f"{where} must be a mapping of names to values (name: value)")
    types_by_name = _types_by_name(section)
    given = {}
    aliases = _aliases(section)
    for key, value in content.items():
        name = aliases[key].setting if key in aliases else key
        if name not in types_by_name:
            raise SettingsError(
                f"unknown setting {place}{key}{_suggestion(str(key).lower().replace('-', '_'), root)}"
            )
        annotation = types_by_name[name]
        if isinstance(annotation, type) and is_dataclass(annotation):
            given[name] = _build(annotation, value, root, place=f"{place}{name}.")
            continue
        try:
            given[name] = _convert(value, annotation)
        except (TypeError, OverflowError) as error:
            advice = number_advice(value) if without_none(annotation)[0] in (int, float) else ""
            raise SettingsError(
                f"{place}{key} must be {_words(annotation)}, but is {_brief(value)}{advice}"
            ) from error
        if key in aliases:
            section.check_alias(aliases[key].shared, given[name])  # type: ignore[attr-defined]  # It is a Section.
            if content.get(name, value) != value:
                raise SettingsError(
                    f"{place}{key} and {place}{name} are the same setting, but are given as {_brief(value)} and "
                    f"{_brief(content[name])}: remove one"
                )
    _refuse_missing(section, given, place)
    try:
        return section(**given)
    except ValueError as error:
        raise SettingsError(str(error)) from error


def _refuse_missing(section: type, given: dict[str, Any], place: str) -> None:
    missing = [
        place + item.name
        for item in fields(section)
        if item.name not in given and item.default is MISSING and item.default_factory is MISSING
    ]
    if missing:
        ending = "is missing: add it" if len(missing) == 1 else "are missing: add them"
        raise MissingKeysError(f"{listed(missing, 'and')} {ending}")


def _aliases(dataclass: Any) -> dict[str, Alias]:
    return {alias.shared.name: alias for alias in getattr(dataclass, "ALIASES", ())}


def _types_by_name(dataclass: type) -> dict[str, Any]:
    hints = types_of(dataclass)
    return {item.name: hints[item.name] for item in fields(dataclass)}


def _suggestion(name: str, root: type) -> str:
    """Returns the end of the message about an unknown name. It suggests the most similar setting of any section."""
    types_by_name = _types_by_name(root)
    full_names = {
        inner: f"{own_name}.{inner}"
        for own_name, annotation in types_by_name.items()
        if isinstance(annotation, type) and is_dataclass(annotation)
        for inner in (*_types_by_name(annotation), *_aliases(annotation))
    } | {own_name: own_name for own_name in types_by_name}
    users = [own_name for own_name, annotation in types_by_name.items() if name in _aliases(annotation)]
    if users:
        return f": it belongs in the section {listed(users, 'or')}"
    by_option = {option(name): full for name, full in full_names.items()}
    if advice := getattr(root, "ADVICE", {}).get(option(name)):
        return ": " + re.sub("--[a-z-]+", lambda flag: by_option.get(flag[0], flag[0]), advice)
    if similar := similar_options(option(name), list(by_option)):
        return f": did you mean {listed([by_option[flag] for flag in similar], 'or')}?"
    if len(full_names) > _MAX_LISTED:
        return ": see --help all for the names"
    return f": the settings are {', '.join(types_by_name)}"


def _convert(value: Any, annotation: Any) -> Any:
    """Converts `value` to a scalar type, a Literal, `tuple[T, ...]` or `T | None`, or raises TypeError."""
    origin = get_origin(annotation)
    if origin is types.UnionType:
        inner, none = get_args(annotation)
        assert none is types.NoneType
        return None if value is None else _convert(value, inner)
    if origin is tuple and type(value) is list:
        return tuple(_convert(element, get_args(annotation)[0]) for element in value)
    if origin is Literal and type(value) is str and is_choice(value, get_args(annotation)):
        return value
    if annotation is float and type(value) is int:
        return float(value)
    # isinstance would accept True as an int.
    if type(value) is not annotation:
        raise TypeError
    return value


def _words(annotation: Any) -> str:
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is types.UnionType:
        return f"{_words(arguments[0])} or null"
    if origin is tuple:
        return "a list of numbers"
    if origin is Literal:
        return "one of " + ", ".join(arguments)
    return {int: "a whole number", float: "a number", bool: "true or false", str: "text (quoted)"}[annotation]
