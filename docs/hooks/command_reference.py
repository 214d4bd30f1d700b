"""MkDocs hook that generates the reference of all commands and options from their argument parsers."""

from __future__ import annotations

import argparse
import html
from collections.abc import Iterator
from typing import Any

from pushreduce.cli.main import COMMANDS, parser_of

MARK = "<!-- generated: options -->"


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Replaces the mark on the commands page by the reference."""
    if MARK not in markdown:
        return markdown
    blocks = [block for name in COMMANDS for block in _describe(f"pushreduce {name}", parser_of(name), "##")]
    return markdown.replace(MARK, "\n\n".join(blocks))


def _describe(command: str, parser: argparse.ArgumentParser, level: str) -> Iterator[str]:
    """Yields the Markdown blocks of a command and its subcommands, under a heading of the given level."""
    yield f"{level} `{command}`"
    yield _paragraphs(parser.description)
    # argparse has no public interface for listing the arguments of a parser.
    formatter = parser._get_formatter()
    subcommands: dict[str, argparse.ArgumentParser] = {}
    for group in parser._action_groups:
        rows = []
        for action in group._group_actions:
            if isinstance(action, argparse._SubParsersAction):
                subcommands.update(action.choices)
            elif action.help != argparse.SUPPRESS and not isinstance(action, argparse._HelpAction):
                description = html.escape(formatter._expand_help(action), quote=False) if action.help else ""
                rows.append(f"| {_invocation(action)} | {_one_cell(description)}{_choices(action)} |")
        if rows:
            if group not in (parser._positionals, parser._optionals):
                yield f"{level}# {group.title}"
                yield _paragraphs(group.description)
            heading = "Argument" if group is parser._positionals else "Option"
            yield "\n".join([f"| {heading} | Description |", "|---|---|", *rows])
    yield _paragraphs(parser.epilog)
    for name, subparser in subcommands.items():
        yield from _describe(f"{command} {name}", subparser, f"{level}#")


def _invocation(action: argparse.Action) -> str:
    """Returns an argument's names, each with a placeholder for its value."""
    metavar = action.metavar or action.dest.upper()
    value = " ".join(metavar) if isinstance(metavar, tuple) else metavar
    if not action.option_strings:
        return f"`{value}`"
    suffix = "" if action.nargs == 0 or action.choices else f" {value}"
    if action.nargs in ("*", "+"):
        suffix += " ..."
    return " ".join(f"`{option}{suffix}`" for option in action.option_strings)


def _choices(action: argparse.Action) -> str:
    if not action.choices:
        return ""
    return "<br>Values: " + ", ".join(f"`{choice}`" for choice in action.choices)


def _one_cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "&#124;").replace("*", r"\*")


def _paragraphs(text: str | None) -> str:
    """Returns help text as Markdown. Its indented examples become code blocks."""
    return (text or "").replace("%%", "%")
