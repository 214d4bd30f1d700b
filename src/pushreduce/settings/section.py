"""What a section of settings is: a frozen dataclass that knows where its numbers lie and what contradicts what.

Every field is a command-line option of the same name without its section (`--tau-max 5`) and a key of its section in
a YAML file (`lasgd: {tau_max: 5}`). So names are unique over all sections; what several components have is a section of
its own, from which theirs derive (`SharedSection`). Owns the checks that need nothing but the
settings themselves; not the file's form (`file.py`) nor the command line (`command_line.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any, ClassVar, NamedTuple

from pushreduce.settings.error_text import without_breaks


class SettingsError(ValueError):
    """A mistake in the settings, in one line that says what is wrong and what to do."""

    def __init__(self, message: str) -> None:
        super().__init__(without_breaks(message))


class OnlyWith(NamedTuple):
    """Settings that have an effect only with certain values of another one, whatever section that is in.

    With any other value they must keep their defaults: so saved settings, which name every field, load again.
    """

    names: tuple[str, ...]
    condition: str
    allowed: tuple[str, ...]


class Section:
    """Base of all sections; a section is a frozen dataclass, every field with a default and a docstring."""

    INTERVALS: ClassVar[Mapping[str, str]] = {}
    """Where each of its numbers has to lie, as "[0, inf)"; of a tuple, each of its numbers."""
    ONLY_WITH: ClassVar[tuple[OnlyWith, ...]] = ()
    FORMER_DEFAULTS: ClassVar[Mapping[str, Any]] = {}
    """What earlier versions saved of a setting that had no effect: it passes for the default in `OnlyWith`."""

    def check(self) -> None:
        """Refuses what contradicts itself inside the section, all intervals being kept.

        Raises:
            SettingsError: the first thing found.
        """


class SharedSection(Section):
    """Settings that several components have: their sections derive from it.

    In a run it is a section by itself, and theirs are without what they inherit.
    """

    SECTION: ClassVar[str]
    """Its name in a run."""


def sections(settings: Section) -> Iterator[Section]:
    """`settings` and all sections inside it."""
    yield settings
    for item in fields(settings):  # type: ignore[arg-type]  # a dataclass
        value = getattr(settings, item.name)
        if isinstance(value, Section):
            yield from sections(value)


def leaves(settings: Any) -> Iterator[tuple[str, Any]]:
    """Name and value of every setting in `settings` and the sections inside it, in order."""
    for item in fields(settings):
        value = getattr(settings, item.name)
        if is_dataclass(value):
            yield from leaves(value)
        else:
            yield item.name, value


def option(name: str) -> str:
    """The command-line option of the setting `name`."""
    return "--" + name.replace("_", "-")


def check(settings: Section, only_with: Iterable[OnlyWith] = ()) -> None:
    """Refuses values out of range, settings that contradict each other and settings that would be ignored.

    Args:
        settings: of a run, or a section alone, whose rules about other sections' settings then do not apply.
        only_with: rules beside those of the sections.

    Raises:
        SettingsError: the first thing found.
    """
    values, defaults = dict(leaves(settings)), dict(leaves(type(settings)()))
    every = list(sections(settings))
    for section in every:
        for name, value in leaves(section):
            _check_value(name, value, section.INTERVALS.get(name))
            if (name, value) in section.FORMER_DEFAULTS.items():
                defaults[name] = value
    for rule in (*only_with, *(rule for section in every for rule in section.ONLY_WITH)):
        _check_only_with(rule, values, defaults)
    for section in reversed(every):
        section.check()


def _check_only_with(rule: OnlyWith, values: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
    if rule.condition not in values or values[rule.condition] in rule.allowed:
        return
    for name in rule.names:
        if values[name] != defaults[name]:
            remedy = "out" if defaults[name] is None else f"at {defaults[name]}"
            raise SettingsError(
                f"{option(name)} has an effect only with {option(rule.condition)} {' or '.join(rule.allowed)}, "
                f"not with {values[rule.condition]}: leave it {remedy}"
            )


def _check_value(name: str, value: Any, interval: str | None) -> None:
    if value == "":
        raise SettingsError(f"{option(name)} is empty: give a value or remove it")
    if interval is None or value is None:
        return
    low, high = (float(end) for end in interval[1:-1].split(","))
    for number in value if isinstance(value, tuple) else (value,):
        above = number >= low if interval[0] == "[" else number > low
        below = number <= high if interval[-1] == "]" else number < high
        if not (above and below):
            raise SettingsError(f"{option(name)} is {number}: it must lie in {interval}")
