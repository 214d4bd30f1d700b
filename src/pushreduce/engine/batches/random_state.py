"""Lets the loaders of all ranks draw the same random numbers, although their models draw different ones."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar

import numpy as np
import torch

T = TypeVar("T")
State = list[Any]
"""The states of the global generators of Python and NumPy, and then those of torch's, as plain data."""
_NUM_GLOBAL = 3
"""The number of global generators at the start of a `State`: Python's, NumPy's, and torch's for the CPU."""


def reseed(salt: int, are_wanted: Sequence[bool] = (True,) * _NUM_GLOBAL) -> None:
    """Seeds each wanted global generator with its next number plus `salt`. The flags are in a `State`'s order."""
    of_python, of_numpy, of_torch, *_ = are_wanted
    if of_python:
        random.seed(random.getrandbits(32) + salt)
    if of_numpy:
        np.random.seed((np.random.randint(1 << 31) + salt) % (1 << 32))
    if of_torch:
        torch.default_generator.manual_seed(int(torch.randint(1 << 31, (), device="cpu")) + salt)


class Generators:
    """The global generators, and the torch generators of a loader or sampler and of the samplers in it."""

    def __init__(self, loader: Any = None) -> None:
        samplers = [getattr(loader, name, None) for name in ("sampler", "batch_sampler")]
        owners = [loader, *samplers, *(getattr(each, "sampler", None) for each in samplers)]
        found = (getattr(each, "generator", None) for each in owners)
        of_loader = [each for each in found if isinstance(each, torch.Generator)]
        self._of_torch = list(dict.fromkeys([torch.default_generator, *of_loader]))

    def state(self) -> State:
        """Returns the state of all generators, in a form that can be compared and sent to other ranks."""
        name, keys, *rest = np.random.get_state()
        of_numpy = name, np.asarray(keys).tobytes(), *rest
        return [random.getstate(), of_numpy, *(each.get_state().numpy().tobytes() for each in self._of_torch)]

    def _set(self, state: State) -> None:
        of_python, (name, keys, *rest), *of_torch = state
        random.setstate(of_python)
        np.random.set_state((name, np.frombuffer(keys, np.uint32), *rest))
        for generator, data in zip(self._of_torch, of_torch, strict=True):
            generator.set_state(torch.frombuffer(bytearray(data), dtype=torch.uint8))

    @contextmanager
    def continuing(self, shared: State) -> Iterator[None]:
        """Returns a context in which the generators draw from the `shared` state, which is advanced in place.

        Afterwards, the loader's own generators keep the advanced state. So does a global generator that was in the
        shared state already, as it would on one machine. Any other global generator gets its own state back. If the
        context has used it, it is also reseeded, because the next epoch would otherwise draw the same numbers again.
        """
        original = self.state()
        are_restored = [index < _NUM_GLOBAL and original[index] != each for index, each in enumerate(shared)]
        self._set(shared)
        try:
            yield
        finally:
            before = list(shared)
            shared[:] = self.state()
            self._set([original[index] if are_restored[index] else each for index, each in enumerate(shared)])
            were_used = [old != new for old, new in zip(before, shared, strict=True)]
            reseed(0, [restored and used for restored, used in zip(are_restored, were_used, strict=True)])

    def iterate(self, items: Iterator[T], shared: State) -> Iterator[T]:
        """Yields the items, and draws each from the `shared` state."""
        while True:
            with self.continuing(shared):
                try:
                    item = next(items)
                except StopIteration:
                    return
            yield item

    def draw_all(self, items: Iterable[T], seed: int) -> list[T]:
        """Seeds all generators, and returns the items as a list. Afterwards, it restores the generators' states."""
        with self.restoring():
            random.seed(seed)
            np.random.seed(seed)
            for each in self._of_torch:
                each.manual_seed(seed)
            return list(items)

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Returns a context after which all generators are as they were before it."""
        before = self.state()
        try:
            yield
        finally:
            self._set(before)
