"""Writes the documentation inside installed Python packages as plain text, for language models to learn from.

    scripts/get_documentation_text [DIRECTORY]

Who has the versions of requirements.txt has the same text as everybody: the docstrings of torch, numpy, scipy,
scikit-learn and matplotlib, and what they add to compiled functions, a file a module. They are read from the sources,
nothing is imported, and what stands in several places is kept once. README.md beside them has versions and licences.
"""

from __future__ import annotations

import argparse
import ast
import importlib.util
import inspect
import warnings
from collections.abc import Iterable, Iterator
from importlib import metadata
from pathlib import Path

from tqdm import tqdm

from pushreduce.cli.entry import clean_exit
from pushreduce.settings.atomic_file import atomic_directory

PACKAGES = {
    "torch": "torch",
    "numpy": "numpy",
    "scipy": "scipy",
    "sklearn": "scikit-learn",
    "matplotlib": "matplotlib",
}
"""Name when imported: name when installed."""
_ADDED_BY = ("add_docstr", "add_newdoc")
"""Functions of torch, numpy and scipy that give compiled functions their docstrings."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument(
        "directory", nargs="?", type=Path, default=Path("data/documentation"), help="default: %(default)s"
    )
    directory: Path = parser.parse_args().directory
    with clean_exit("get_documentation_text"):
        if (directory / "README.md").is_file():
            print(f"the documentation is in {directory}")
            return
        with atomic_directory(directory) as unfinished:
            num_characters, num_unread = write_documentation(unfinished)
    print(f"{num_characters:,} characters in {directory}; {num_unread} modules are for another Python")


def write_documentation(directory: Path, packages: dict[str, str] = PACKAGES) -> tuple[int, int]:
    """Writes MODULE.txt for every module with documentation, and README.md; returns characters and modules not read.

    Raises:
        ValueError: a package is not installed.
    """
    modules = [(name, path) for package in packages for name, path in modules_of(package)]
    seen: set[str] = set()
    num_characters = num_unread = 0
    for name, path in tqdm(modules, unit=" modules", disable=None, leave=False):
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # theirs, on backslashes in strings
                tree = ast.parse(path.read_bytes())
        except SyntaxError:  # a newer Python's
            num_unread += 1
            continue
        new = [text for text in dict.fromkeys(docstrings(tree)) if text not in seen]
        seen.update(new)
        if new:
            content = "\n\n".join(new) + "\n"
            (directory / f"{name}.txt").write_text(content, encoding="utf-8")
            num_characters += len(content)
    (directory / "README.md").write_text(describe(packages.values()), encoding="utf-8")
    return num_characters, num_unread


def modules_of(package: str) -> list[tuple[str, Path]]:
    """Name and source of all modules of a package, in order; it is not imported."""
    found = importlib.util.find_spec(package)
    if found is None or found.origin is None:
        raise ValueError(f"{package} is not installed: install requirements.txt")
    root = Path(found.origin).parent
    names = {path: path.relative_to(root.parent).with_suffix("") for path in root.rglob("*.py")}
    return sorted((".".join(name.parts).removesuffix(".__init__"), path) for path, name in names.items())


def docstrings(tree: ast.AST) -> Iterator[str]:
    """Those of a module, its classes and functions, and the texts that it adds to compiled functions."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            if text := ast.get_docstring(node):
                yield text
        elif isinstance(node, ast.Call):
            function = node.func
            if getattr(function, "attr", getattr(function, "id", None)) in _ADDED_BY:
                texts = [each.value for each in ast.walk(node) if isinstance(each, ast.Constant)]
                yield from (
                    inspect.cleandoc(text) for text in texts if isinstance(text, str) and "\n" in text
                )


def describe(distributions: Iterable[str]) -> str:
    """What README.md says: where the text is from, and under which licences."""
    lines = [
        "# Documentation of Python packages as plain text",
        "",
        "Taken from their sources by `scripts/get_documentation_text`. The text is their authors', under each",
        "package's licence, whose full text lies in the installed package:",
        "",
    ]
    for name in distributions:
        facts = metadata.metadata(name)
        classifiers = [
            each.split(" :: ")[-1] for each in facts.get_all("Classifier", []) if "License" in each
        ]
        licence = ", ".join(facts.get_all("License-Expression", classifiers))
        lines.append(f"- {name} {facts['Version']}: {licence}")
    return "\n".join(lines) + "\n"
