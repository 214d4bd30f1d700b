"""Writes settings and other frozen dataclasses as YAML, and reads them back with strict type checks.

Scalars follow the core schema of YAML 1.2, which is what users expect. For example, `1e-3` is a number, while `no`,
`2024-01-01` and a quoted number are strings.
"""

from __future__ import annotations

import difflib
import re
import reprlib
import types
from collections.abc import Callable, Hashable
from dataclasses import MISSING, asdict, fields, is_dataclass
from pathlib import Path
from typing import Any, Literal, TypeVar, get_args, get_origin, get_type_hints

import yaml

from pushreduce._compat.formats.version import FormatError, with_format
from pushreduce.settings.error_text import listed
from pushreduce.settings.section import Alias, SettingsError

T = TypeVar("T")
Migration = Callable[[Any], Any]
"""Converts the parsed content of a file to the current format."""

_MAX_LISTED = 30
"""The largest number of names that a message lists. If there are more, it refers to --help."""
_shortened = reprlib.Repr()
_shortened.maxlevel, _shortened.maxstring = 2, 200
_brief = _shortened.repr
"""Like `repr`, but shortens long values. YAML aliases that refer to each other can make a value endless."""


class UnreadableFileError(SettingsError):
    """A file cannot be opened. The message has no remedy, because that depends on where the file should come from."""


class MissingKeysError(SettingsError):
    """Keys that have no default are missing."""


def to_yaml(settings: Any, *, versioned: bool = False) -> str:
    """Returns all fields of a dataclass in the order of their definition, after the format version if `versioned`."""
    content = with_format(asdict(settings)) if versioned else asdict(settings)
    return yaml.dump(content, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=110)


def load_dataclass(dataclass: type[T], path: Path, *, kind: str, migrate: Migration | None = None) -> T:
    """Returns the dataclass that the file at `path` holds. Error messages call the file a `kind`.

    Raises:
        SettingsError: if the file cannot be read, or for the reasons of `dataclass_from_yaml`.
    """
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        raise UnreadableFileError(f"{kind} {path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise SettingsError(f"{kind} {path} is not UTF-8 text: save it as UTF-8") from error
    return dataclass_from_yaml(dataclass, text, source=str(path), migrate=migrate)


def dataclass_from_yaml(dataclass: type[T], text: str, *, source: str, migrate: Migration | None = None) -> T:
    """Returns a dataclass, which may be nested, with the values in `text` and defaults for the other fields.

    Raises:
        SettingsError: if the text is not valid YAML, if a key is repeated, unknown or required but missing, if a value
            has the wrong type or the dataclass refuses it with a ValueError, or if `migrate` refuses the format.
    """
    try:
        # This is safe, because _Loader is yaml's SafeLoader with a different table of scalars.
        content = yaml.load(text, Loader=_Loader)
        if migrate is not None:
            content = migrate(content)
        return _build(dataclass, {} if content is None else content, dataclass, place="")
    except yaml.MarkedYAMLError as error:
        line = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise SettingsError(f"{source}{line}: {error.problem}") from error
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


def dataclass_from_values(dataclass: type[T], values: dict[str, Any]) -> T:
    """Like `dataclass_from_yaml`, but takes the parsed content. A tuple may stand for a list.

    Raises:
        SettingsError: for the reasons of `dataclass_from_yaml`.
    """
    plain = {name: list(value) if type(value) is tuple else value for name, value in values.items()}
    return _build(dataclass, plain, dataclass, place="")


_Resolvers = dict[str, list[tuple[str, re.Pattern[str]]]]


class _Loader(yaml.SafeLoader):
    """Refuses a repeated key, of which yaml's own loader would silently keep the last value."""

    yaml_implicit_resolvers: _Resolvers = {}  # noqa: RUF012

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        keys = [key.value for key, _ in node.value]
        for index, (key, _) in enumerate(node.value):
            if key.value in keys[:index]:
                raise yaml.constructor.ConstructorError(
                    None, None, f"{key.value!r} is given twice: keep one", key.start_mark
                )
        return super().construct_mapping(node, deep)


class _Dumper(yaml.SafeDumper):
    """Quotes exactly those strings that `_Loader` would not read as strings, and writes sections as blocks."""

    yaml_implicit_resolvers: _Resolvers = {}  # noqa: RUF012

    def ignore_aliases(self, data: Any) -> bool:
        return True


for _tag, _pattern, _first in (
    ("null", r"null|Null|NULL|~|", ["n", "N", "~", ""]),
    ("bool", r"true|True|TRUE|false|False|FALSE", list("tTfF")),
    ("int", r"[-+]?(0|[1-9][0-9]*)", list("-+0123456789")),
    ("float", r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?", list("-+.0123456789")),
    ("float", r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)", list("-+.")),
):
    for _class in (_Loader, _Dumper):
        _class.add_implicit_resolver(f"tag:yaml.org,2002:{_tag}", re.compile(f"(?:{_pattern})$"), _first)
# Double quotes escape every line break that YAML knows, such as U+0085. Single quotes would fold it.
_Dumper.add_representer(
    str,
    lambda dumper, data: dumper.represent_scalar(
        "tag:yaml.org,2002:str", data, style=None if data.isprintable() else '"'
    ),
)
_Dumper.add_representer(
    tuple, lambda dumper, data: dumper.represent_sequence("tag:yaml.org,2002:seq", data, flow_style=True)
)


def _build(section: type[T], content: Any, root: type, place: str) -> T:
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
            raise SettingsError(f"unknown setting {place}{key}{_suggestion(str(key), root)}")
        annotation = types_by_name[name]
        if isinstance(annotation, type) and is_dataclass(annotation):
            given[name] = _build(annotation, value, root, place=f"{place}{name}.")
            continue
        try:
            given[name] = _convert(value, annotation)
        except (TypeError, OverflowError) as error:
            raise SettingsError(
                f"{place}{key} must be {_words(annotation)}, but is {_brief(value)}"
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
    hints = get_type_hints(dataclass)
    return {item.name: hints[item.name] for item in fields(dataclass)}


def _suggestion(name: str, root: type) -> str:
    """Returns the end of the message about an unknown name. It suggests the most similar setting of any section."""
    types_by_name = _types_by_name(root)
    full_names = {
        inner: f"{own_name}.{inner}"
        for own_name, annotation in types_by_name.items()
        if isinstance(annotation, type) and is_dataclass(annotation)
        for inner in (
            *(each.name for each in fields(annotation)),
            *(alias.shared.name for alias in _aliases(annotation).values()),
        )
    } | {own_name: own_name for own_name in types_by_name}
    users = [own_name for own_name, annotation in types_by_name.items() if name in _aliases(annotation)]
    if users:
        return f": it belongs in the section {listed(users, 'or')}"
    matches = difflib.get_close_matches(name, full_names, n=1)
    if not matches and len(full_names) > _MAX_LISTED:
        return ": see --help for the names"
    if not matches:
        return f": the settings are {', '.join(types_by_name)}"
    return f": did you mean {full_names[matches[0]]}?"


def _convert(value: Any, annotation: Any) -> Any:
    """Converts `value` to a scalar type, a Literal, `tuple[T, ...]` or `T | None`, or raises TypeError."""
    origin = get_origin(annotation)
    if origin is types.UnionType:
        inner, none = get_args(annotation)
        assert none is types.NoneType
        return None if value is None else _convert(value, inner)
    if origin is tuple and type(value) is list:
        return tuple(_convert(element, get_args(annotation)[0]) for element in value)
    if origin is Literal and type(value) is str and value in get_args(annotation):
        return value
    if annotation is float and type(value) is int:
        return float(value)
    # isinstance would accept True as an int.
    if type(value) is not annotation:
        raise TypeError
    return value


def _words(annotation: Any) -> str:
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is types.UnionType:
        return f"{_words(arguments[0])} or null"
    if origin is tuple:
        return "a list of numbers"
    if origin is Literal:
        return "one of " + ", ".join(arguments)
    return {int: "a whole number", float: "a number", bool: "true or false", str: "text (quoted)"}[annotation]
