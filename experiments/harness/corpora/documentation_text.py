"""Writes the documentation of installed Python packages as plain text, as a corpus for language models.

    scripts/get_documentation_text [DIRECTORY]

The corpus has one file per module, with the docstrings of torch, numpy, scipy, scikit-learn and matplotlib, including
those of compiled functions. With the versions in requirements.txt, the text is the same on every machine. The sources
are parsed, not imported, and duplicates are kept once. A README.md lists the versions and licences.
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
"""Maps each import name to its distribution name."""
_ADDED_BY = ("add_docstr", "add_newdoc")
"""Functions of torch, numpy and scipy that give compiled functions their docstrings."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument(
        "directory",
        nargs="?",
        type=Path,
        default=Path("data/documentation"),
        help="output directory (default: %(default)s)",
    )
    directory: Path = parser.parse_args().directory
    with clean_exit("get_documentation_text"):
        if (directory / "README.md").is_file():
            print(f"the documentation is in {directory}")
            return
        with atomic_directory(directory) as unfinished:
            num_characters, num_unread = write_documentation(unfinished)
    print(
        f"wrote {num_characters:,} characters to {directory}; skipped {num_unread} modules for a newer Python"
    )


def write_documentation(directory: Path, packages: dict[str, str] = PACKAGES) -> tuple[int, int]:
    """Writes MODULE.txt for every documented module, and README.md.

    Returns:
        The number of characters written and the number of modules that could not be parsed.

    Raises:
        ValueError: if a package is not installed.
    """
    modules = [(name, path) for package in packages for name, path in modules_of(package)]
    seen: set[str] = set()
    num_characters = num_unread = 0
    for name, path in tqdm(modules, unit=" modules", disable=None, leave=False):
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Their sources have invalid escape sequences.
                tree = ast.parse(path.read_bytes())
        except SyntaxError:  # The module needs a newer Python.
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
    """Returns the sorted names and source files of a package's modules, without importing it."""
    found = importlib.util.find_spec(package)
    if found is None or found.origin is None:
        raise ValueError(f"{package} is not installed: install requirements.txt")
    root = Path(found.origin).parent
    names = {path: path.relative_to(root.parent).with_suffix("") for path in root.rglob("*.py")}
    return sorted((".".join(name.parts).removesuffix(".__init__"), path) for path, name in names.items())


def docstrings(tree: ast.AST) -> Iterator[str]:
    """Yields the docstrings of a module, its classes and functions, and those that it adds to compiled functions."""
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
    """Returns the README.md, which gives the sources of the text and their licences."""
    lines = [
        "# Documentation of Python packages as plain text",
        "",
        "`scripts/get_documentation_text` extracted this text from the sources. It belongs to its authors, under each",
        "package's licence, whose full text is in the installed package:",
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


if __name__ == "__main__":
    main()
