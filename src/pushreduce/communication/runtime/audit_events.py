"""Tells handlers of Python's audit events, such as the opening of a file."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any


def handle(handlers: Mapping[str, Callable[..., None]]) -> None:
    """Calls the handler of each named event with that event's arguments, until the interpreter is finalised.

    By then, the names of a handler's module may be cleared, and its error would fail the script's own call.
    """
    is_finalizing = sys.is_finalizing

    def on_event(event: str, arguments: tuple[Any, ...]) -> None:
        # Python calls this for events as frequent as `id()`, so any other event must cost only the first test.
        if event in handlers and not is_finalizing():
            handlers[event](*arguments)

    sys.addaudithook(on_event)
