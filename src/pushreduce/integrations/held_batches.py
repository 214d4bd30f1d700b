"""Tells a trainer about the batch that it holds, so that the trainer need not read ahead of a prepared loader."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from pushreduce.engine.batches.weighing import Part


class Held(NamedTuple):
    """This rank's part of a batch. The last two fields are known only after `looking_ahead`."""

    batch: Any
    part: Part
    is_last: bool = False
    loader_state: Any = None


def one_by_one(parts: Iterator[tuple[Part, Any]]) -> Iterator[tuple[Part, Held]]:
    return ((part, Held(batch, part)) for part, batch in parts)


def looking_ahead(
    parts: Iterator[tuple[Part, Any]], read_state: Callable[[], Any] = lambda: None
) -> Iterator[tuple[Part, Held]]:
    """Loads one batch ahead, in order to recognise the last one."""
    following = next(parts, None)
    while following is not None:
        part, batch = following
        state = read_state()
        following = next(parts, None)
        yield part, Held(batch, part, following is None, state)
