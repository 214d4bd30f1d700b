"""Attaches facts to each batch of a loader from `optimizer.prepare`, so that a trainer need not read ahead for them.

Such a loader yields only this rank's rows of each batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from pushreduce.optimizer.batches.weighing import LocalBatchInfo


class Held(NamedTuple):
    """The data that a loader has handed to a trainer, with what the trainer needs to know about it."""

    batch: Any
    """This rank's rows of the batch."""
    local_batch: LocalBatchInfo
    """The number of those rows, and how they relate to the whole batch."""
    is_last: bool = False
    """Whether no batch follows in this iteration. Only `looking_ahead` sets it."""
    loader_state: Any = None
    """The loader's state just after it had loaded this batch. Only `looking_ahead` sets it."""


def one_by_one(local_batches: Iterator[tuple[LocalBatchInfo, Any]]) -> Iterator[tuple[LocalBatchInfo, Held]]:
    """Wraps each batch in a `Held`, without loading ahead.

    Like `looking_ahead`, it is meant for the loader's `iterate`, which passes `(local_batch, data)` pairs through it
    and then yields only the second item of each pair.
    """
    return ((local_batch, Held(batch, local_batch)) for local_batch, batch in local_batches)


def looking_ahead(
    local_batches: Iterator[tuple[LocalBatchInfo, Any]], read_state: Callable[[], Any] = lambda: None
) -> Iterator[tuple[LocalBatchInfo, Held]]:
    """Wraps each batch in a `Held`, and loads one batch ahead in order to recognise the last one.

    Args:
        local_batches: The description and the data of this rank's part of each batch.
        read_state: Returns the loader's state. It is called before the following batch is loaded.
    """
    following = next(local_batches, None)
    while following is not None:
        local_batch, batch = following
        state = read_state()
        following = next(local_batches, None)
        yield local_batch, Held(batch, local_batch, following is None, state)
