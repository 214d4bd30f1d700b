"""The function `parse_options` of commit 0a30a58."""

from __future__ import annotations

from typing import TypeVar

from pushreduce.settings.command_line import Parser, add_settings, with_values

T = TypeVar("T")


def parse_options[T](options: type[T], argv: list[str], default: T, *, prog: str, description: str) -> T:
    """Returns the dataclass `default` with the values that `argv` gives. A mistake raises SettingsError."""
    parser = Parser(prog, description=description)
    add_settings(parser, default)
    return with_values(default, parser.parse_given(argv))
