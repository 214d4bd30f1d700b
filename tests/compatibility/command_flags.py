"""Finds the flags that a command of `pushreduce` offers."""

from __future__ import annotations

import argparse
from collections.abc import Iterator

from pushreduce.cli.main import parser_of


def flags_of(command: str) -> list[str]:
    """Returns the flags that the help of a command lists. Those of a subcommand follow its name."""
    return sorted(_flags_in(parser_of(command)))


def _flags_in(parser: argparse.ArgumentParser) -> Iterator[str]:
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, inner in action.choices.items():
                yield from (f"{name} {flag}" for flag in _flags_in(inner))
        elif action.help != argparse.SUPPRESS:
            yield from action.option_strings
