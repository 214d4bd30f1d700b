"""Makes code repeatable that draws from the global random number generators, as a user's data set may."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch


@contextmanager
def seeded_globally(seed: int) -> Iterator[None]:
    """Seeds the global generators of torch, NumPy and Python with up to 64 bits, and restores them afterwards."""
    of_torch, of_numpy, of_python = torch.get_rng_state(), np.random.get_bit_generator(), random.getstate()
    # Python and torch have the same kind of generator, so the seed is mixed to keep their numbers independent.
    mixed = np.random.PCG64(seed)
    torch.default_generator.manual_seed(seed)
    random.seed(int(mixed.random_raw()))
    np.random.set_bit_generator(mixed)  # This is several times as fast as saving and seeding NumPy's own.
    try:
        yield
    finally:
        torch.set_rng_state(of_torch)
        np.random.set_bit_generator(of_numpy)
        random.setstate(of_python)
