"""Shows the progress of tokenising."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from tqdm import tqdm


def shown[T](items: Iterable[T], unit: str) -> Iterable[T]:
    """Wraps `items` in a progress bar for tokenising.

    A log gets a line only now and then, and short work shows nothing.
    """
    seconds = 0.5 if sys.stderr.isatty() else 10.0
    return tqdm(
        items,
        "tokenising, once per host",
        unit=f" {unit}",
        unit_scale=True,
        mininterval=seconds,
        delay=seconds,
    )
