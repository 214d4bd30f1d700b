"""Help texts for the command line, taken from the docstrings of a dataclass and of its fields."""

from __future__ import annotations

import ast
import inspect
import sys
from dataclasses import fields
from functools import cache
from itertools import pairwise
from typing import Any


def title_of(section: type) -> str:
    """Returns the first paragraph of a class's docstring as a heading."""
    paragraph = (section.__doc__ or section.__name__).split("\n\n")[0]
    return " ".join(paragraph.replace("`", "").replace("%", "%%").split()).removesuffix(".")


def help_of(settings: Any, name: str, *, with_default: bool = True) -> str:
    """Returns the help of a field, escaped for argparse, with its value in `settings` as the default.

    The text is the entry "help" of the field's metadata, or else the docstring below the field. A default of None is
    not shown, because the docstring says what None means.
    """
    metadata = next(item.metadata for item in fields(settings) if item.name == name)
    docstrings = (_docstrings(each.__module__).get((each.__name__, name)) for each in type(settings).__mro__)
    text = metadata.get("help") or next(filter(None, docstrings), "")
    default = getattr(settings, name)
    if with_default and default is not None:
        shown = " ".join(map(str, default)) if isinstance(default, tuple) else str(default)
        if isinstance(default, bool):
            shown = "on" if default else "off"
        first, line_break, rest = text.partition("\n")
        text = f"{first} (default: {shown}){line_break}{rest}"
    return text.replace("%", "%%").strip()


@cache
def _docstrings(module: str) -> dict[tuple[str, str], str]:
    """Returns the docstrings of a module's fields, by class name and field name."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except (KeyError, OSError, TypeError):  # A built-in or interactive module has no source code.
        return {}
    return {
        (cls.name, ast.unparse(node.target)): " ".join(str(below.value.value).split())
        for cls in ast.walk(tree)
        if isinstance(cls, ast.ClassDef)
        for node, below in pairwise(cls.body)
        if isinstance(node, ast.AnnAssign)
        and isinstance(below, ast.Expr)
        and isinstance(below.value, ast.Constant)
    }
