"""Lets the loaders of all ranks draw the same random numbers, although their models draw different ones.

While a loader draws, the generators are switched to a state that all ranks share. They are switched back for the
rest of the script.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

State = list[Any]
"""The states of the global generators of Python and NumPy, and then those of torch's, as plain data."""
_NUM_GLOBAL = 3
"""The number of global generators at the start of a `State`: Python's, NumPy's, and torch's for the CPU."""


def reseed(seed_offset: int, are_wanted: Sequence[bool] = (True,) * _NUM_GLOBAL) -> None:
    """Seeds each wanted global generator with its next number plus `seed_offset`.

    Args:
        are_wanted: A flag for each generator, in a `State`'s order. Any after the global ones are ignored.
    """
    of_python, of_numpy, of_torch, *_ = are_wanted
    if of_python:
        random.seed(random.getrandbits(32) + seed_offset)
    if of_numpy:
        np.random.seed((np.random.randint(1 << 31) + seed_offset) % (1 << 32))
    if of_torch:
        torch.default_generator.manual_seed(int(torch.randint(1 << 31, (), device="cpu")) + seed_offset)


class Generators:
    """The global generators, and the torch generators of a loader or sampler and of the samplers in it."""

    def __init__(self, loader: object = None) -> None:
        samplers = [getattr(loader, name, None) for name in ("sampler", "batch_sampler")]
        owners = [loader, *samplers, *(getattr(sampler, "sampler", None) for sampler in samplers)]
        found = (getattr(owner, "generator", None) for owner in owners)
        of_loader = [generator for generator in found if isinstance(generator, torch.Generator)]
        self._of_torch = list(dict.fromkeys([torch.default_generator, *of_loader]))
        """Torch's generators without duplicates. The global one comes first."""

    def state(self) -> State:
        """Returns the state of all generators, in a form that can be compared and sent to other ranks."""
        # NumPy's state is a tuple whose second entry is an array, which `==` would compare by element.
        name, keys, *rest = np.random.get_state()
        of_numpy = name, np.asarray(keys).tobytes(), *rest
        return [
            random.getstate(),
            of_numpy,
            *(generator.get_state().numpy().tobytes() for generator in self._of_torch),
        ]

    def set_state(self, state: State) -> None:
        """Puts all generators into a state that `state` has returned, on this rank or another."""
        of_python, of_numpy, *of_torch = state
        name, keys, position, has_gauss, gauss = of_numpy
        random.setstate(of_python)
        np.random.set_state((name, np.frombuffer(keys, np.uint32), position, has_gauss, gauss))
        for generator, data in zip(self._of_torch, of_torch, strict=True):
            generator.set_state(torch.frombuffer(bytearray(data), dtype=torch.uint8))

    @contextmanager
    def continuing(self, shared: State) -> Iterator[None]:
        """Returns a context in which the generators draw from the `shared` state, which is advanced in place."""
        with self.restoring():
            self.set_state(shared)
            try:
                yield
            finally:
                shared[:] = self.state()

    def iterate[T](self, items: Iterator[T], shared: State) -> Iterator[T]:
        """Yields the items, and draws each from the `shared` state.

        The context ends before each `yield`, so that the caller's own draws do not advance that state.
        """
        while True:
            with self.continuing(shared):
                try:
                    item = next(items)
                except StopIteration:
                    return
            yield item

    def seeded(self, seed: int) -> State:
        """Returns the state in which all generators have this seed. It leaves them as they are."""
        with self.restoring():
            random.seed(seed)
            np.random.seed(seed % (1 << 32))  # NumPy takes only seeds of 32 bits.
            for generator in self._of_torch:
                generator.manual_seed(seed % (1 << 64))
            return self.state()

    def draw_all[T](self, items: Iterable[T], seed: int) -> list[T]:
        """Returns the items as a list, drawn with this seed. It leaves the generators as they are."""
        with self.continuing(self.seeded(seed)):
            return list(items)

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Returns a context after which all generators are as they were before it."""
        before = self.state()
        try:
            yield
        finally:
            self.set_state(before)
