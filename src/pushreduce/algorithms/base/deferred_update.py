"""Holds back a change to the parameters until the next step."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from pushreduce.communication.interface.flat import FlatParameters


class DeferredUpdate:
    """The change that `Algorithm.assist` would have made to the parameters.

    Between two steps the parameters must stay as they are: autograd may be using them, or the script may have swapped
    in other weights for an evaluation.
    """

    def __init__(self) -> None:
        self._change: torch.Tensor | None = None

    @contextmanager
    def collecting(self, parameters: FlatParameters, weights: torch.Tensor) -> Iterator[None]:
        """Redirects all reads and writes of `parameters` to `weights`, and remembers how `weights` changed.

        Args:
            weights: a new payload that holds the weights as the algorithm last saw them.
        """
        change = -weights if self._change is None else self._change.sub_(weights)
        with parameters.redirected_to(weights):
            yield
        self._change = change.add_(weights)

    def apply_to(self, parameters: FlatParameters) -> None:
        """Adds the collected change, if there is one."""
        if self._change is not None:
            parameters.add_(self._change)
            self._change = None
