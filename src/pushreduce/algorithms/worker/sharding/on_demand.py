"""Brings parameters from the shards into the host's whole model only when the leader's algorithm uses them.

While the leader's algorithm takes a step, the other ranks wait for its orders. The whole model is outdated at first.
When the algorithm reads or writes some weights, all ranks write their shards of those parameters. When it runs its
optimizer, they read back what it has changed, and update their shards. So a step that neither sends weights nor
applies a mean moves none.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import IntEnum

import numpy as np
import torch

from pushreduce.algorithms.worker.sharding.shards import Shards
from pushreduce.communication.interface.communicator import HostGroup
from pushreduce.communication.interface.flat import FlatParameters

_OUTDATED, _WANTED, _CURRENT, _CHANGED = range(4)
"""The states of a parameter in the whole model. Only the leader writes them."""


class _Order(IntEnum):
    FETCH = 0
    UPDATE = 1
    END = 2


class OnDemand:
    """One rank's side. On the leader, it is the `Source` of the parameters. The constructor is collective in the host.

    Args:
        update: Runs this rank's optimizer, and returns whether its shards are finite as far as that is known.
    """

    def __init__(self, shards: Shards, host: HostGroup, update: Callable[[], bool]) -> None:
        self._shards = shards
        self._host = host
        self._update = update
        places = sorted(
            (index, first, first + parameter.numel()) for index, parameter, first in shards.flat.places()
        )
        _, self._firsts, self._ends = np.array(places).T
        self._states = host.shared(len(places), torch.int8).numpy()
        self._order = host.shared(1, torch.int64).numpy()
        self.health = host.shared(host.size, torch.float32)

    def read_changed(self) -> bool:
        """Gives the shards the parameters that the leader has changed in the whole model, and says if there are any."""
        if has_changed := bool((are_changed := self._states == _CHANGED).any()):
            self._shards.read(are_changed.tolist())
        return has_changed

    @contextmanager
    def leading(self, parameters: FlatParameters) -> Iterator[None]:
        """Surrounds the step of the leader's algorithm, which has these `parameters`."""
        self._states[:] = _OUTDATED  # The script may have written to the shards.
        with parameters.fetched_from(self):
            yield
        self._give(_Order.END)

    def serve(self, timed: Callable[[str], AbstractContextManager[object]]) -> None:
        """Carries out the leader's orders until its step has ended. All other ranks call it."""
        while True:
            with timed("blocked_seconds"):
                self._host.barrier()
            if (order := _Order(self._order[0])) is _Order.END:
                return
            self._carry_out(order, timed)

    def fetch(self, elements: slice, *, writes: bool) -> None:
        used = (self._firsts < elements.stop) & (elements.start < self._ends)
        if (wanted := used & (self._states == _OUTDATED)).any():
            self._states[wanted] = _WANTED
            self._give(_Order.FETCH)
            self._states[wanted] = _CURRENT
        if writes:
            self._states[used] = _CHANGED

    def update(self) -> None:
        """Makes all ranks update their shards. The leader calls it in place of an optimizer's step."""
        self._give(_Order.UPDATE)
        self._states[:] = _OUTDATED

    def _give(self, order: _Order) -> None:
        self._order[0] = order
        self._host.barrier()
        if order is not _Order.END:
            self._carry_out(order, lambda _: nullcontext())  # The leader's algorithm counts this time itself.

    def _carry_out(self, order: _Order, timed: Callable[[str], AbstractContextManager[object]]) -> None:
        if order is _Order.FETCH:
            with timed("communication_seconds"):
                self._shards.write((self._states == _WANTED).tolist())
        else:
            with timed("local_update_seconds"):
                self.read_changed()
                self.health[self._host.rank] = 0.0 if self._update() else math.nan
        with timed("blocked_seconds"):
            self._host.barrier()
