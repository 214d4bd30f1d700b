"""MkDocs hook that generates the reference of all commands and options from their argument parsers."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from typing import Any

from pushreduce.cli.main import COMMANDS, parser_of

MARK = "<!-- generated: options -->"
INLINE_TOKEN = re.compile(r"`[^`]*`|--[a-z][a-z-]*|[<>|*&]")


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Replaces the mark by a table of the commands, and by the reference of each."""
    if MARK not in markdown:
        return markdown
    blocks = [block for name in COMMANDS for block in _describe(f"pushreduce {name}", parser_of(name), "##")]
    rows = [f"| `pushreduce {name}` | {command.summary} |" for name, command in COMMANDS.items()]
    overview = "\n".join(["| Command | Purpose |", "|---|---|", *rows])
    return markdown.replace(MARK, "\n\n".join([overview, *blocks]))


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
            elif not isinstance(action, argparse._HelpAction):
                rows.append(f"| {_invocation(action)} | {_description(action, formatter)} |")
        if rows:
            if group not in (parser._positionals, parser._optionals):
                # As headings, these long titles would bury the commands in the table of contents.
                yield f"**{INLINE_TOKEN.sub(_escape, group.title or '')}**"
                yield _paragraphs(group.description)
            heading = "Argument" if group is parser._positionals else "Option"
            yield "\n".join([f"| {heading} | Description |", "|---|---|", *rows])
    yield _paragraphs(parser.epilog)
    for name, subparser in subcommands.items():
        yield from _describe(f"{command} {name}", subparser, f"{level}#")


def _invocation(action: argparse.Action) -> str:
    """Returns an argument's names, each with a placeholder for its value."""
    metavar = "NAME" if _choices(action) else action.metavar or action.dest.upper()
    value = " ".join(metavar) if isinstance(metavar, tuple) else metavar
    if isinstance(action.nargs, int) and isinstance(metavar, str):
        value = " ".join([metavar] * action.nargs)
    elif action.nargs in ("*", "+", argparse.REMAINDER):
        value += " ..."
    if not action.option_strings:
        return f"`{value}`"
    return "<br>".join(f"`{f'{option} {value}'.strip()}`" for option in action.option_strings)


def _choices(action: argparse.Action) -> list[str]:
    """Returns the allowed values, which are given either as `choices` or as a placeholder such as {a,b}."""
    if isinstance(action.metavar, str) and action.metavar.startswith("{"):
        return action.metavar.strip("{}").split(",")
    return [str(choice) for choice in action.choices or ()]


def _description(action: argparse.Action, formatter: argparse.HelpFormatter) -> str:
    """Returns an argument's help and its allowed values as one cell of a table."""
    lines = formatter._expand_help(action).splitlines() if action.help else []
    if choices := _choices(action):
        lines.append("Values: " + ", ".join(f"`{choice}`" for choice in choices))
    return "<br>".join(INLINE_TOKEN.sub(_escape, line) for line in lines)


def _escape(match: re.Match[str]) -> str:
    """Returns an option as inline code, and a special character as an entity. Existing code is kept."""
    if match[0].startswith("`"):
        return match[0]
    return f"`{match[0]}`" if match[0].startswith("--") else f"&#{ord(match[0])};"


def _paragraphs(text: str | None) -> str:
    """Returns help text as Markdown. Its indented examples become code blocks."""
    return (text or "").replace("%%", "%")
