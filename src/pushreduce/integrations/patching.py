"""Replaces a function of torch in all places from which a script may call it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def replace_everywhere(original: Callable[..., Any], replacement: Callable[..., Any]) -> None:
    """Rebinds the function's name in every loaded module, since `from torch... import name` copies the binding."""
    for module in list(sys.modules.values()):
        names = getattr(module, "__dict__", {})
        if names.get(original.__name__) is original:
            names[original.__name__] = replacement
