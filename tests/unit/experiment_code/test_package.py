"""Tests that experiments/ is one importable package, and that it does not depend on tests/."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

from experiments.harness.checkout import EXPERIMENTS, ROOT

FILES = sorted(EXPERIMENTS.rglob("*.py"))


def imported_names(path: Path) -> set[str]:
    """Returns the top-level packages that a file imports. A relative import counts as "."."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names.add("." if node.level else str(node.module).partition(".")[0])
    return names


@pytest.mark.slow
def test_every_module_can_be_imported() -> None:
    """Experiments are run rarely, so a name that was removed from pushreduce would otherwise go unnoticed."""
    modules = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__") for path in FILES
    ]
    program = f"""
import sys, {", ".join(modules)}
mpi = sys.modules.get("mpi4py.MPI")
assert mpi is None or not mpi.Is_initialized(), "an import started MPI"
"""
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stderr


def test_every_directory_with_code_is_a_package() -> None:
    assert [path for path in FILES if not path.with_name("__init__.py").exists()] == []


def test_experiments_use_absolute_imports_and_do_not_import_tests() -> None:
    local = {path.stem for path in (*FILES, *(ROOT / "tests").rglob("*.py"))}
    forbidden = (local | {".", "tests"}) - sys.stdlib_module_names
    assert {path: names for path in FILES if (names := imported_names(path) & forbidden)} == {}


def test_the_library_does_not_import_experiments() -> None:
    naming = [path for path in (ROOT / "src").rglob("*.py") if "experiments" in path.read_text()]
    assert [path for path in naming if "experiments" in imported_names(path)] == []


def test_experiments_do_not_edit_the_import_path() -> None:
    # A warm start replaces the interpreter's start-up, so it must set the path as the interpreter would.
    assert [path.name for path in FILES if re.search(r"\bsys\.path\b", path.read_text())] == ["warm_start.py"]
