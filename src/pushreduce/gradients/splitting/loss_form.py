"""Notices when a loss function begins to compute its loss in another way, such as with a further term."""

from __future__ import annotations

from collections import deque

import torch

_NUM_OPERATIONS = 48
"""The number of operations that are compared. A loss's terms are added up at the very end of its graph."""


def form_of(loss: torch.Tensor) -> int:
    """Returns a hash of the kinds of the last operations that have computed a loss. It holds in this process only."""
    kinds: list[type] = []
    waiting = deque([loss.grad_fn])
    while waiting and len(kinds) < _NUM_OPERATIONS:
        if (operation := waiting.popleft()) is not None:
            kinds.append(type(operation))
            waiting.extend(source for source, _ in operation.next_functions)
    return hash(tuple(kinds))
