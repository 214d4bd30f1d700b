"""Every patch of another library is documented and can be undone, and torch's private API stays in one module."""

import re
import runpy
import sys
from pathlib import Path
from types import ModuleType
from typing import get_args

import pytest

from pushreduce import patches

PACKAGE = Path(patches.__file__).parent
DOCS = PACKAGE.parents[1] / "docs"
HOOK = runpy.run_path(str(DOCS / "hooks" / "patch_reference.py"))


@pytest.fixture
def library(monkeypatch):
    """A library of its own, so that undoing leaves the patches of other tests in this process alone."""
    module = ModuleType("library")
    module.double = lambda number: 2 * number
    module.Model = type("Model", (), {"size": lambda self: 1})
    monkeypatch.setitem(sys.modules, "library", module)
    monkeypatch.setattr(patches, "TARGETS", ("library:double", "library:Model.size"))
    monkeypatch.setattr(patches, "_installed", {})
    monkeypatch.setattr(patches, "_undoers", [])
    return module


def add_one(original, *arguments):
    return original(*arguments) + 1


def test_a_patch_applies_once_and_is_undone_wherever_it_was_imported(library, monkeypatch):
    monkeypatch.setitem(sys.modules, "script", script := ModuleType("script"))
    script.twice = library.double
    originals = script.twice, library.double, library.Model.size
    for target in 2 * patches.TARGETS:
        patches.install(target, add_one)
    assert (script.twice(2), library.double(2), library.Model().size()) == (5, 5, 2)
    patches.undo_all()
    assert (script.twice, library.double, library.Model.size) == originals


def test_layers_that_are_installed_together_all_reach_other_modules(library, monkeypatch):
    monkeypatch.setitem(sys.modules, "script", script := ModuleType("script"))
    script.twice = original = library.double
    with patches.together():
        for layer in ("inner", "outer"):
            patches.install("library:double", add_one, layer=layer)
    assert (script.twice(2), library.double(2)) == (6, 6)
    patches.undo_all()
    assert script.twice is library.double is original


def test_undoing_keeps_the_wrapper_that_another_tool_has_added(library):
    patches.install("library:double", add_one)
    ours = library.double
    library.double = lambda number: -ours(number)
    patches.undo_all()
    assert library.double(2) == -4


def test_the_manual_lists_every_patch():
    page = HOOK["on_page_markdown"]((DOCS / "design.md").read_text())
    names = (*patches.TARGETS, *patches.TRAINER_METHODS, *patches.TRAINER_VALUES, *patches.LIGHTNING_NAMES)
    assert not [each for each in names if f"`{each}`" not in page]
    assert not [each for each in get_args(patches.TrainerClient) if f"| {each} |" not in page]


def test_the_manual_gives_each_patch_the_comment_above_it():
    source = """TARGETS = (
        # The first reason
        # has two lines.
        "sys:exit",
        *(f"torch.distributed:{name}" for name in COLLECTIVES[:2]),
        # The second has one.
        "torch:load",
    )"""
    assert HOOK["targets_by_reason"](source) == {
        "The first reason has two lines.": [
            "sys:exit",
            "torch.distributed:all_reduce",
            "torch.distributed:reduce",
        ],
        "The second has one.": ["torch:load"],
    }


def test_only_one_module_uses_private_names_of_torch():
    private = re.compile(
        r"\b(torch|nn|dist)(\.\w+)*\._[a-zA-Z]|^from torch\S* import .*\b_|\._version\b", re.M
    )
    assert [path.name for path in PACKAGE.rglob("*.py") if private.search(path.read_text())] == [
        "torch_private.py"
    ]
