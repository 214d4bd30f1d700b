"""Executes a user's Python file, such as an algorithm or a model, and reports a mistake in it in one line.

A path must come from the command line and never from stored settings, because opening a run must execute no file.
"""

from __future__ import annotations

import os
import re
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

from pushreduce.settings.section import SettingsError


def find(word: str, option: str) -> Path:
    """Returns the absolute path of the file that is given for an option, or raises SettingsError."""
    path = Path(os.path.abspath(word))
    if not os.path.isfile(path):
        raise SettingsError(f"{path} is not a file: correct {option}, or copy the file to every host")
    return path


def execute(path: Path) -> ModuleType:
    """Executes the file at an absolute path, and returns it as a new module."""
    # The module must neither replace one that has the file's name, nor that of a file in another directory.
    found = spec_from_file_location("plugin" + re.sub(r"\W", "_", str(path)), path)
    assert found is not None
    assert found.loader is not None
    module = sys.modules[found.name] = module_from_spec(found)
    found.loader.exec_module(module)
    return module


@contextmanager
def explaining(failure: str, *files: str | Path) -> Iterator[None]:
    """Turns any error of the block into a SettingsError that starts with `failure`.

    The message names the last line of `files` that was running, or else the line of a module that was being imported.
    """
    try:
        yield
    except (Exception, SystemExit) as error:
        frames = traceback.extract_tb(error.__traceback__)
        paths = {os.path.abspath(file) for file in files}
        suspects = [frame for frame in reversed(frames) if frame.filename in paths]
        suspects += [frame for frame in frames if frame.name == "<module>"]
        place = f" in line {suspects[0].lineno} of {Path(suspects[0].filename).name}" if suspects else ""
        raise SettingsError(f"{failure} ({type(error).__name__}{place}: {error}): correct it") from error
