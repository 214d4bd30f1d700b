"""Tells whether a new file would be imported by the user's scripts in the working directory."""

from __future__ import annotations

import os
import re
import site
import sys
from collections.abc import Callable
from importlib.machinery import PathFinder
from pathlib import Path

FOLDERS_OF_PACKAGES = {"site-packages", "dist-packages"}
IMPORTABLE = (".py", ".pyc", ".pyd", ".so")
_OF_SCRIPTS = (".py", ".ipynb")
_RUN_UNASKED = ("sitecustomize", "usercustomize", "conftest")
_CODE_OF_MODEL = re.compile(
    r"(modeling|configuration|tokenization|(\w+_)?processing|feature_extraction)_\w+\.py"
)
"""The names that Transformers' conventions give to the code in a saved model's folder."""


def would_be_imported(path: Path, is_result: Callable[[Path], bool]) -> bool:
    """Returns whether a new file at this relative path would be within reach of the user's imports.

    Args:
        is_result: Returns whether an existing file has come from a host, and so is not the user's code.
    """
    folder = path.parent
    if path.suffix.lower() == ".pth":
        # Python runs such a file only in a folder of packages. Anywhere else, it is one of torch's checkpoints.
        return (
            folder.name in FOLDERS_OF_PACKAGES
            or folder.resolve() == Path(site.getusersitepackages()).resolve()
        )
    if not path.name.lower().endswith(IMPORTABLE):
        return False
    module = path.name.partition(".")[0].lower()
    if module in _RUN_UNASKED or folder.name == "__pycache__" or _is_searched(folder):
        return True
    if _is_installed(folder if module == "__init__" else folder / module):
        return True  # The working directory comes first on the path, also within a namespace package.
    if module == "__init__":
        return _is_searched(folder.parent) or bool(
            _own_code(folder.parent, is_result) + _own_code(folder, is_result)
        )
    own_code = _own_code(folder, is_result)
    if not own_code:
        return False
    # A host can make any folder look like a model's, so even there no file may hide another module.
    return not _is_of_saved_model(folder, own_code) or _hides_module(module, own_code)


def _is_searched(folder: Path) -> bool:
    """Returns whether a folder is the working directory, or is on this Python's path."""
    return os.path.realpath(folder) in map(os.path.realpath, [os.curdir, *sys.path])


def _own_code(folder: Path, is_result: Callable[[Path], bool]) -> list[str]:
    """Returns the names of the user's scripts and packages in a folder."""
    if not folder.is_dir():
        return []
    with os.scandir(folder) as entries:
        files = {
            entry.name: Path(entry, "__init__.py") if entry.is_dir() else Path(entry)
            for entry in entries
            if entry.name.endswith(_OF_SCRIPTS) or entry.is_dir()
        }
    return [name for name, file in files.items() if os.path.exists(file) and not is_result(file)]


def _is_of_saved_model(folder: Path, own_code: list[str]) -> bool:
    """Returns whether a folder's code is a saved model's. That code is written before the model's configuration."""
    if "__init__.py" in own_code:
        return False
    configurations = filter(Path.is_file, folder.glob("*config.json"))
    return all(map(_CODE_OF_MODEL.fullmatch, own_code)) or any(
        b'"auto_map"' in path.read_bytes() for path in configurations
    )


def _hides_module(module: str, neighbours: list[str]) -> bool:
    own = {name.partition(".")[0].lower() for name in neighbours}
    is_at_top = os.path.exists(f"{module}.py") or os.path.exists(f"{module}/__init__.py")
    return module in own or is_at_top or _is_installed(Path(module))


def _is_installed(module: Path) -> bool:
    """Returns whether this Python's path has a module, such as `email/utils`, outside the working directory."""
    folders = [
        os.path.join(entry, module.parent) for entry in sys.path if os.path.realpath(entry) != os.getcwd()
    ]
    spec = PathFinder.find_spec(module.name, list(filter(os.path.isdir, folders)))
    return spec is not None and spec.origin is not None  # A folder without `__init__.py` has no origin.
