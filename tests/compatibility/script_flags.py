"""Finds the flags that the scripts of a source tree document."""

from __future__ import annotations

import contextlib
import io
import re
import runpy
import sys
from pathlib import Path
from unittest import mock

_SUBCOMMANDS = {"scripts/emulated_cluster": ("up", "run", "change", "status", "down")}


def list_scripts(root: Path) -> list[str]:
    """Returns the commands of a tree. Python files in scripts/ count only if they can be run."""
    paths = [
        root / "src" / "train.py",
        *sorted(each for each in (root / "scripts").iterdir() if each.is_file()),
    ]
    names = [
        str(path.relative_to(root))
        for path in paths
        if path.suffix != ".py" or "__main__" in path.read_text()
    ]
    return [*names, *(f"{name} {each}" for name in names for each in _SUBCOMMANDS.get(name, ()))]


def flags_of(root: Path, command: str) -> list[str]:
    """Returns the flags in the `--help` of a Python command, or in the usage lines of any other script."""
    name, *subcommand = command.split()
    path = root / name
    if path.suffix and name != "src/train.py":
        usage = re.findall(rf"^#? +(?:python )?{re.escape(name)} (.*)", path.read_text(), flags=re.MULTILINE)
        return sorted(set(re.findall(r"--[a-z][\w-]*", " ".join(each.split("  ")[0] for each in usage))))
    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")  # tyro separates its columns only in UTF-8.
    with (
        contextlib.redirect_stdout(output),
        mock.patch.object(sys, "argv", [str(path), *subcommand, "--help"]),
        mock.patch.object(sys, "path", [str(path.parent), *sys.path]),
        mock.patch.dict("os.environ", COLUMNS="1000"),
        contextlib.suppress(SystemExit),
    ):
        runpy.run_path(str(path), run_name="__main__")
    output.seek(0)
    # Flags that a description only mentions do not start a line or a column.
    definitions = re.findall(r"(?:^  |│ )(-.*?)(?=  | │|$)", output.read(), flags=re.MULTILINE)
    return sorted(set(re.findall(r"--[a-z][\w-]*", " ".join(definitions))))
