"""Marks single cases of a parametrised test as `slow`, which leaves them to `scripts/test.sh --all`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest


def slow(*arguments: Any) -> Any:
    """Returns a slow case with these arguments."""
    return pytest.param(*arguments, marks=pytest.mark.slow)


def slow_except(cases: Iterable[Any], *kept: str) -> list[Any]:
    """Marks all cases as slow but those that `kept` names. A case is a string, or a `pytest.param` with an id."""
    cases = [pytest.param(each, id=each) if isinstance(each, str) else each for each in cases]
    unknown = set(kept) - {each.id for each in cases}
    assert not unknown, f"there are no cases named {unknown}"
    return [
        each
        if each.id in kept
        else pytest.param(*each.values, id=each.id, marks=[*each.marks, pytest.mark.slow])
        for each in cases
    ]
