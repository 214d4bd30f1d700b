"""How a rank that is between two steps helps another rank that waits for it.

In most algorithms, a rank's n-th step waits only for what the others send in their first n steps, so all ranks can
reach a barrier after equally many steps. In a few, it may wait for what another rank would send in a later step. If
that rank is waiting at a barrier, both would wait for ever. These algorithms override the three public members below.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from pushreduce.algorithms.base.local_update import LocalUpdate


class Assisting(LocalUpdate):
    """The part of an algorithm that communicates between steps, without changing the model."""

    _deferred: torch.Tensor | None = None
    """What assisting would have added to the parameters. The next step, or `finish()`, adds it."""

    @property
    def awaited(self) -> int | None:
        """Describes what this rank's step may be waiting for; None if no step ever needs assistance."""
        return None

    def can_assist(self, awaited: int) -> bool:
        """Whether `assist` would help a rank that reports `awaited`, and would not have to wait for any rank."""
        return False

    def assist(self) -> None:
        """Sends what another rank waits for. It changes no parameter, gradient or optimizer state."""

    @contextmanager
    def _deferring_changes(self, weights: torch.Tensor) -> Iterator[None]:
        """Inside it, the algorithm works on `weights` in place of the parameters.

        Autograd may be using the parameters, or the script may have swapped in other weights for an evaluation.

        Args:
            weights: a new payload with the weights as the algorithm last saw them.
        """
        deferred = -weights if self._deferred is None else self._deferred.sub_(weights)
        with self.parameters.redirected_to(weights):
            yield
        self._deferred = deferred.add_(weights)

    def _apply_deferred(self) -> None:
        if self._deferred is not None:
            self.parameters.add_(self._deferred)
            self._deferred = None
