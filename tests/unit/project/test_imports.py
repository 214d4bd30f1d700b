"""The import rules that keep the program testable without MPI, and `--help` quick."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

import pushreduce
from pushreduce import algorithms

PACKAGE = Path(pushreduce.__file__).parent
MODULES = sorted(PACKAGE.rglob("*.py"))
ROOT = PACKAGE.parents[1]


def relative(path: Path) -> str:
    return path.relative_to(PACKAGE).as_posix()


def test_the_import_rules_hold() -> None:
    """Checks the import-linter contracts in `pyproject.toml`, such as the layers and the oracles' independence."""
    done = subprocess.run(
        ["lint-imports", "--config", ROOT / "pyproject.toml", "--no-cache"],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "0 broken" in done.stdout


@cache
def words_in_code(path: Path) -> set[str]:
    """Returns the words in a module's imports and in its strings other than docstrings."""
    tree = ast.parse(path.read_text())
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    texts = [
        node.value
        for node in ast.walk(tree)
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings
    ]
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            texts += [node.module or "", *(alias.name for alias in node.names)]
    return {word for text in texts for word in re.split(r"[\s.:/]+", text)}


@pytest.mark.parametrize("name", algorithms.specs())
def test_an_algorithm_is_named_only_in_its_package_and_the_registry(name: str) -> None:
    """Benchmarks are exempt because they measure particular algorithms, and migrations list old names."""
    folder = algorithms.spec(name).section
    elsewhere = [
        path
        for path in MODULES
        if not relative(path).startswith((f"algorithms/{folder}/", "experiments/speed/benchmark"))
        and path.name != "migrations.py"
    ]
    naming = {relative(path) for path in elsewhere if {name, folder} & words_in_code(path)}
    if name in pushreduce.__all__:  # Horovod's function has the name of an algorithm
        naming.remove("__init__.py")
    # `auto` chooses among the algorithms. Streaming Local SGD has the settings of Local SGD, also under `join`.
    streaming = ("algorithms/streaming/", "algorithms/worker/membership/", "optimizer/joining.py")
    # Under --ddp and for a sharded model, these stand in for all-reduce SGD.
    hook = "run/ddp/default_hook.py", "algorithms/worker/sharding/synchronous.py"
    users = ("algorithms/auto/", *(streaming * (name == "localsgd")), *(hook * (name == "allreduce")))
    assert {each for each in naming if not each.startswith(users)} == {"algorithms/__init__.py"}


@cache
def names_in(module: str) -> set[str]:
    """What can be imported from a module of the package: what its top level binds, or the modules in its folder."""
    path = PACKAGE.parent.joinpath(*module.split("."))
    tree = ast.parse((path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text())
    names = {each.stem for each in path.glob("*")}
    for node in tree.body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.ImportFrom | ast.Import):
            names |= {(alias.asname or alias.name).partition(".")[0] for alias in node.names}
        elif not isinstance(node, ast.Expr):
            names |= {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}
    return names


def test_experiments_import_what_there_is() -> None:
    """Experiments are run rarely, so check every name that they import, even inside a function."""
    missing = {
        f"{path.relative_to(ROOT)}: {node.module}.{alias.name}"
        for path in (ROOT / "experiments").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "pushreduce"
        for alias in node.names
        if alias.name not in names_in(str(node.module))
    }
    assert not missing


def test_the_command_line_needs_neither_torch_nor_mpi() -> None:
    program = f"""
import sys
sys.path.insert(0, {str(PACKAGE.parent)!r})
from pushreduce.research.training.settings.command_line import parse
parse([])
try:
    parse(["--help", "all"])
except SystemExit as ending:
    assert ending.code == 0
heavy = {{"torch", "torchvision", "numpy", "mpi4py", "horovod"}} & set(sys.modules)
assert not heavy, heavy
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert "--tau-max" in done.stdout


def test_import_pushreduce_starts_and_loads_nothing() -> None:
    program = f"""
import gc, sys
gc.disable()  # It would slow down the import of torch.
sys.path.insert(0, {str(PACKAGE.parent)!r})
import pushreduce
assert {{"init", "rank", "size", "local_rank", "mean", "DistributedOptimizer"}} <= set(dir(pushreduce))
heavy = {{"torch", "numpy", "mpi4py", "horovod"}} & set(sys.modules)
assert not heavy, heavy
assert isinstance(pushreduce.DistributedOptimizer, type)
started = {{"mpi4py", "horovod"}} & set(sys.modules)
assert not started, started
gc.freeze()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


def test_a_run_is_read_and_compared_without_torch_or_mpi() -> None:
    """`pushreduce compare` must start quickly, and work on a machine that has a run's directory but not torch."""
    program = f"""
import runpy, sys
sys.path.insert(0, {str(PACKAGE.parent)!r})
import pushreduce.research.training.reporting.curves
import pushreduce.research.training.reporting.summary
import pushreduce.research.training.reporting.metrics
sys.argv = ["pushreduce", "compare", "--help"]
try:
    runpy.run_module("pushreduce", run_name="__main__")
except SystemExit as ending:
    assert ending.code == 0
heavy = {{"torch", "torchvision", "mpi4py", "horovod"}} & set(sys.modules)
assert not heavy, heavy
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert "--output" in done.stdout


def test_importing_the_mpi_library_does_not_start_mpi() -> None:
    """MPI reads its settings when it starts, and only the start-up code makes them."""
    program = f"""
import sys
sys.path.insert(0, {str(PACKAGE.parent)!r})
from pushreduce.communication.mpi.library import MPI
assert not MPI.Is_initialized()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
