"""Finds the flags that the scripts of a source tree offer."""

from __future__ import annotations

import argparse
import contextlib
import io
import re
import runpy
import sys
from pathlib import Path
from unittest import mock

_MAIN = "src/pushreduce/__main__.py"
_SUBCOMMANDS = {"scripts/emulated_cluster": ("up", "run", "change", "status", "down")}


def list_scripts(root: Path) -> list[str]:
    """Returns the commands of a tree. Python files in scripts/ count only if they can be run."""
    paths = [
        root / "src" / "train.py",
        *sorted(each for each in (root / "scripts").iterdir() if each.is_file() and each.suffix != ".md"),
    ]
    names = [
        str(path.relative_to(root))
        for path in paths
        if path.suffix != ".py" or "__main__" in path.read_text()
    ]
    if (root / "src" / "pushreduce" / "cli" / "main.py").exists():
        from pushreduce.cli.main import COMMANDS

        names += [f"{_MAIN} {each}" for each in COMMANDS]
    return [*names, *(f"{name} {each}" for name in names for each in _SUBCOMMANDS.get(name, ()))]


def flags_of(root: Path, command: str) -> list[str]:
    """Returns the flags in the `--help` of a Python command, or in the usage lines of any other script.

    Flags that argparse accepts but hides from the help count too. A command without topics exits before it reads `all`.
    """
    name, *subcommand = command.split()
    path = root / name
    if path.suffix and name not in ("src/train.py", _MAIN):
        usage = re.findall(rf"^#? +(?:python )?{re.escape(name)} (.*)", path.read_text(), flags=re.MULTILINE)
        return sorted(set(re.findall(r"--[a-z][\w-]*", " ".join(each.split("  ")[0] for each in usage))))
    hidden: list[str] = []
    format_help = argparse.ArgumentParser.format_help

    def note_hidden_flags(parser: argparse.ArgumentParser) -> str:
        actions = [each for each in parser._actions if each.help == argparse.SUPPRESS]
        hidden.extend(flag for each in actions for flag in each.option_strings)
        return format_help(parser)

    # Earlier releases print their help with tyro, which separates its columns only in UTF-8.
    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
    with (
        contextlib.redirect_stdout(output),
        mock.patch.object(sys, "argv", [str(path), *subcommand, "--help", "all"]),
        mock.patch.object(sys, "path", [str(path.parent), *sys.path]),
        mock.patch.dict("os.environ", COLUMNS="1000"),
        mock.patch.object(argparse.ArgumentParser, "format_help", note_hidden_flags),
        contextlib.suppress(SystemExit),
    ):
        runpy.run_path(str(path), run_name="__main__")
    output.seek(0)
    # Flags that a description only mentions do not start a line or a column.
    definitions = re.findall(r"(?:^  |│ )(-.*?)(?=  | │|$)", output.read(), flags=re.MULTILINE)
    return sorted(set(re.findall(r"--[a-z][\w-]*", " ".join(definitions + hidden))))
