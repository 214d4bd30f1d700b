"""Checks that docs/troubleshooting.md quotes the messages as the code words them.

A quotation is inline code in a block quote, and `...` in it stands for any text.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
QUOTED_LINES = re.findall(r"^> *(\S.*)$", (ROOT / "docs/troubleshooting.md").read_text(), flags=re.MULTILINE)


def literals(node: ast.AST) -> Iterator[str]:
    """Yields all strings except docstrings, with `{}` for each field of an f-string.

    The parser has already joined adjacent literals.
    """
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return
    if isinstance(node, ast.JoinedStr):
        yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    for child in ast.iter_child_nodes(node):
        yield from literals(child)


@cache
def project_literals() -> frozenset[str]:
    paths = [*ROOT.glob("src/**/*.py"), *ROOT.glob("scripts/**/*.py")]
    return frozenset(text for path in paths for text in literals(ast.parse(path.read_text())))


@cache
def pattern_of(quotation: str) -> re.Pattern[str]:
    fragments = (re.escape(fragment.strip()) for fragment in quotation.split("...") if fragment.strip())
    return re.compile(".*".join(fragments), flags=re.DOTALL)


def is_quoted_from(quotation: str, text: str) -> bool:
    """Returns whether `text` contains all fragments of the quotation, in their order."""
    return pattern_of(quotation).search(text) is not None


def test_every_block_quote_is_one_message() -> None:
    assert QUOTED_LINES
    assert [line for line in QUOTED_LINES if not re.fullmatch(r"`[^`]*\w[^`]*`", line)] == []


@pytest.mark.parametrize("quotation", [line.strip("`") for line in QUOTED_LINES])
def test_a_quoted_message_occurs_in_the_code(quotation: str) -> None:
    is_found = any(is_quoted_from(quotation, text) for text in project_literals())
    assert is_found, "update the quotation in docs/troubleshooting.md"


@pytest.mark.parametrize(
    ("quotation", "expected"),
    [
        ("rank ... has ended early", True),
        ("rank ... has stopped early", False),
        ("early ... rank", False),
        ("A docstring", False),
    ],
)
def test_only_the_wording_of_a_message_matches(quotation: str, expected: bool) -> None:
    tree = ast.parse('"""A docstring."""\nraise ValueError(f"rank {rank} has " "ended early")')
    assert any(is_quoted_from(quotation, text) for text in literals(tree)) == expected
