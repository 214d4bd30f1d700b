"""Keeps `torch.compile` out of the code that communicates, which it cannot trace."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch

_REASON = (
    "pushreduce communicates here, which no graph can hold: remove fullgraph=True, or compile only the model"
)


def uncompiled[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Makes a function, and all that it calls, run as usual inside a compiled function."""
    return torch.compiler.disable(function, reason=_REASON)


@contextmanager
def uncompiled_context(make: Callable[[], AbstractContextManager[None]]) -> Iterator[None]:
    """Enters and leaves the context of `make` without compilation. The block inside it may still be compiled."""
    with _Stack() as stack:
        stack.enter(make)
        yield


class _Stack(ExitStack):
    @uncompiled
    def enter(self, make: Callable[[], AbstractContextManager[None]]) -> None:
        self.enter_context(make())

    @uncompiled
    def __exit__(self, *exception: Any) -> bool | None:
        return super().__exit__(*exception)
