"""Finds the tensors that a script writes, even if a write leaves their values as they were.

Inside `consensus()`, a rank's counter holds the value of rank 0. If that is 0, comparing values cannot show a reset.
Autograd counts all writes, except those through `.data`, whose result has a counter of its own. For the tensors in
question, `.data` therefore acts like `.detach()`, whose result shares the counter.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch

from pushreduce import torch_private

_TORCHS_DATA: Any = torch.Tensor.data
_recorded: set[int] = set()
"""The IDs of the tensors whose writes are being recorded. Simulated ranks share this set."""


@contextmanager
def recording_writes(
    tensors: Sequence[torch.Tensor], written: dict[torch.Tensor, torch.Tensor]
) -> Iterator[None]:
    """Returns a context at whose end `written` gets a copy of each of the tensors that has been written in it."""
    marks = list(map(_mark_of, tensors))
    with _counting_writes_to_data(set(map(id, tensors))) if tensors else nullcontext():
        try:
            yield
        finally:
            for tensor, mark in zip(tensors, marks, strict=True):
                if _mark_of(tensor) != mark:
                    written[tensor] = tensor.detach().clone()


def _mark_of(tensor: torch.Tensor) -> tuple[int, int]:
    """Returns a value that changes with a write in place, and with an assignment to `.data`."""
    return torch_private.version_of(tensor), tensor.data_ptr()


@contextmanager
def _counting_writes_to_data(ids: set[int]) -> Iterator[None]:
    _recorded.update(ids)
    torch.Tensor.data = property(_data_of, _TORCHS_DATA.__set__)  # type: ignore[assignment]
    try:
        yield
    finally:
        _recorded.difference_update(ids)
        if not _recorded:
            del torch.Tensor.data  # The base class has torch's own attribute.


def _data_of(tensor: torch.Tensor) -> Any:
    return tensor.detach() if id(tensor) in _recorded else _TORCHS_DATA.__get__(tensor)
