"""MkDocs hook that generates the tables of patches from the lists in `patches.py` and the comments in them."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterable
from typing import Any, get_args

from pushreduce import patches

MARK = "<!-- generated: patches -->"
COMMENTED_STRING = re.compile(r'^ +"([^"]+)",  # (.+)$', re.MULTILINE)


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Replaces the mark by the tables."""
    if MARK not in markdown:
        return markdown
    source = inspect.getsource(patches)
    functions = [f"| {_names(targets)} | {reason} |" for reason, targets in targets_by_reason(source).items()]
    purposes = dict(COMMENTED_STRING.findall(source))
    clients = [
        f"| {client} | {purposes[client]} | {_names(_methods_of(client))} |"
        for client in get_args(patches.TrainerClient)
    ]
    blocks = [
        "### Replaced functions",
        "\n".join(["| Functions | When and why |", "|---|---|", *functions]),
        "### Methods of a Transformers `Trainer`",
        "pushreduce wraps each of these methods once, on the script's own object, for one or more clients.",
        "\n".join(["| Client | Purpose | Methods |", "|---|---|---|", *clients]),
        f"These attributes get other values for a while: {_names(patches.TRAINER_VALUES)}.",
        "### Private names of Lightning",
        f"A fit first checks that Lightning has these names: {_names(patches.LIGHTNING_NAMES)}.",
    ]
    return markdown.replace(MARK, "\n\n".join(blocks))


def targets_by_reason(source: str) -> dict[str, list[str]]:
    """Returns the entries of `TARGETS`, grouped by the nearest comment above them."""
    (targets,) = (
        node.value
        for node in ast.parse(source).body
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "TARGETS"
    )
    lines = source.splitlines()
    groups: dict[str, list[str]] = {}
    reason, previous_end = "", targets.lineno
    for entry in targets.elts:
        between = lines[previous_end : entry.lineno - 1]
        reason = " ".join(line.strip().removeprefix("# ") for line in between) or reason
        # An entry may unpack a generator of several names.
        groups.setdefault(reason, []).extend(eval(f"[{ast.unparse(entry)}]", dict(vars(patches))))
        previous_end = entry.end_lineno
    return groups


def _methods_of(client: str) -> list[str]:
    return [method for method, clients in patches.TRAINER_METHODS.items() if client in clients]


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
