"""Sections of settings: frozen dataclasses that declare the ranges of their values and which values conflict.

Every field is a command-line option that is named without its section (`--tau-max 5`), and a key of its section in a
YAML file (`lasgd: {tau_max: 5}`). Field names are therefore unique across all sections. Components can share a setting
by inheriting it (`SharedSection`), or give their own fields a common name (`Alias`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any, ClassVar, NamedTuple, get_type_hints

from pushreduce.settings.error_text import listed, without_breaks
from pushreduce.settings.spelling import is_choice

BAD_INPUT = 2
"""The exit code after a mistake that the user can correct."""

types_of: Callable[[type], Mapping[str, Any]] = cache(get_type_hints)
"""Returns the types of a class's fields. They are cached, because evaluating them is slow."""


class SettingsError(ValueError):
    """A mistake in the settings. The message is one line with the cause and the remedy."""

    def __init__(self, message: str) -> None:
        super().__init__(without_breaks(message))


class OnlyWith(NamedTuple):
    """A rule that some settings have an effect only with certain values of another one, which may be in any section.

    With any other value, these settings must keep their defaults. Saved settings name every field, and still load.
    """

    names: tuple[str, ...]
    condition: str
    allowed: tuple[str | None, ...]


class SharedName(NamedTuple):
    """The one name under which users give a setting that several sections have, each under its own field name."""

    name: str
    help: str
    """The meaning that is common to all those sections."""


class Alias(NamedTuple):
    """Makes a field available under a shared name: as an option, as a keyword and in the section of a file."""

    shared: SharedName
    setting: str
    """The name of the field, under which a settings file has the value."""
    hides_setting: bool = False
    """Whether the shared name is the only option and keyword. Otherwise the field has its own too."""
    note: str = ""
    """A sentence that the help of the shared name adds about a field that is not hidden."""


class Section:
    """The base class of all sections. A section is a frozen dataclass whose fields have defaults and docstrings."""

    INTERVALS: ClassVar[Mapping[str, str]] = {}
    """The allowed range of each number, such as "[0, inf)". For a tuple, it applies to every element."""
    ONLY_WITH: ClassVar[tuple[OnlyWith, ...]] = ()
    CHOICES: ClassVar[Mapping[str, str]] = {}
    """For a condition of `OnlyWith` that users forget to set, how to set it."""
    ALIASES: ClassVar[tuple[Alias, ...]] = ()
    FORMER_DEFAULTS: ClassVar[Mapping[str, Any]] = {}
    """Values that earlier versions saved for settings without an effect. `OnlyWith` treats them as defaults."""
    COMPANIONS: ClassVar[Mapping[tuple[str, str], Mapping[str, Any]]] = {}
    """For a setting and a choice that `check` refuses on its own, values of other settings with which it is valid."""

    def check(self) -> None:
        """Refuses values that contradict each other within the section. The ranges have already been checked.

        Raises:
            SettingsError: for the first mistake that is found.
        """

    @classmethod
    def check_alias(cls, shared: SharedName, value: Any) -> None:
        """Refuses a value that the field accepts, but that would mean something else under the shared name.

        Raises:
            SettingsError: if the value is refused.
        """


class SharedSection(Section):
    """Settings that several components have, and from which their sections derive.

    In the settings of a run it is a section of its own, and the components' sections omit the inherited fields.
    """

    SECTION: ClassVar[str]
    """The name of this section in the settings of a run."""


def sections(settings: Section) -> Iterator[Section]:
    """Yields `settings` and all sections inside it."""
    yield settings
    for item in fields(settings):  # type: ignore[arg-type]  # It is a dataclass.
        value = getattr(settings, item.name)
        if isinstance(value, Section):
            yield from sections(value)


def leaves(settings: Any) -> Iterator[tuple[str, Any]]:
    """Yields the name and value of every field of `settings` and of the sections inside it, in order."""
    for item in fields(settings):
        value = getattr(settings, item.name)
        if is_dataclass(value):
            yield from leaves(value)
        else:
            yield item.name, value


def option(name: str) -> str:
    """Returns the command-line option that is named after a field. Messages should use `documented_option`."""
    return "--" + name.replace("_", "-")


def is_hidden(section: type, name: str) -> bool:
    """Returns whether a shared name takes the place of a field's own option and keyword."""
    return any(alias.setting == name and alias.hides_setting for alias in getattr(section, "ALIASES", ()))


def documented_option(settings: Section, name: str) -> str:
    """Returns the option that help and messages use for a field of `settings` or of a section inside it."""
    return option(shared_names(settings).get(name, name))


def shared_names(settings: Section) -> dict[str, str]:
    """Returns the shared name that takes the place of each hidden field of `settings` and of its sections."""
    names: dict[str, str] = {}
    for section in sections(settings):
        for alias in section.ALIASES:
            if alias.hides_setting:
                names.setdefault(alias.setting, alias.shared.name)
    return names


def check(settings: Section, only_with: Iterable[OnlyWith] = ()) -> None:
    """Refuses values out of range, settings that contradict each other and settings that would be ignored.

    Args:
        settings: the settings of a run, or one section. For one section, rules about other sections do not apply.
        only_with: rules in addition to those of the sections.

    Raises:
        SettingsError: for the first mistake that is found.
    """
    values = dict(leaves(settings))
    defaults = dict(leaves(type(settings)()))
    every = list(sections(settings))
    for section in every:
        for name, value in leaves(section):
            _check_value(section, name, value)
            if (name, value) in section.FORMER_DEFAULTS.items():
                defaults[name] = value
    rules = [*only_with, *(rule for section in every for rule in section.ONLY_WITH)]
    for rule in rules:
        _check_only_with(settings, rule, rules, values, defaults)
    for section in reversed(every):
        section.check()


def _check_only_with(
    settings: Section,
    rule: OnlyWith,
    rules: list[OnlyWith],
    values: Mapping[str, Any],
    defaults: Mapping[str, Any],
) -> None:
    if rule.condition not in values or is_choice(values[rule.condition], rule.allowed):
        return
    for name in rule.names:
        if values[name] != defaults[name]:
            in_use = {
                used
                for other in rules
                if other.condition == rule.condition and is_choice(values[rule.condition], other.allowed)
                for used in other.names
            }
            if shared := _name_shared_with(settings, name, in_use):
                remedy = f"remove it and use {option(shared)}"
            else:  # An option with the default value undoes a recipe, from which nothing can be removed.
                remedy = "remove it" + (
                    "" if defaults[name] is None else f" (its default is {defaults[name]})"
                )
            if values[rule.condition] == defaults[rule.condition] and rule.condition in settings.CHOICES:
                remedy += f", or {settings.CHOICES[rule.condition]}"
            # A shared name may be valid here for another field, so the message names the field itself.
            subject = (
                option(name) if documented_option(settings, name) == option(name) else f"the setting {name}"
            )
            allowed = listed([str(value) for value in rule.allowed], "or")
            raise SettingsError(
                f"{subject} has an effect only with {option(rule.condition)} {allowed}, "
                f"not with {values[rule.condition]}: {remedy}"
            )


def _name_shared_with(settings: Section, name: str, others: set[str]) -> str | None:
    """Returns the shared name of the field `name`, if one of the fields `others` has it too."""
    shared = {alias.setting: alias.shared.name for section in sections(settings) for alias in section.ALIASES}
    return shared.get(name) if shared.get(name) in map(shared.get, others) else None


def _check_value(section: Section, name: str, value: Any) -> None:
    interval = section.INTERVALS.get(name)
    if value == "":
        raise SettingsError(f"{option(name)} is empty: give a value or remove it")
    if interval is None or value is None:
        return
    low, high = (float(end) for end in interval[1:-1].split(","))
    for number in value if isinstance(value, tuple) else (value,):
        above = number >= low if interval[0] == "[" else number > low
        below = number <= high if interval[-1] == "]" else number < high
        if not (above and below):
            raise SettingsError(f"{documented_option(section, name)} is {number}: it must lie in {interval}")
