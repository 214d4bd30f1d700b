"""Short hashes by which hosts compare their copies of a data set without reading all of it."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import numpy as np

_NUM_ROWS = 32


def spread_rows(num_samples: int) -> np.ndarray:
    """Returns the indices of a few evenly spaced samples, including the first and the last, int64."""
    return np.linspace(0, num_samples - 1, min(num_samples, _NUM_ROWS)).astype(np.int64)


def fingerprint(*parts: bytes | np.ndarray) -> str:
    """Returns a hash of byte strings and of the elements of arrays."""
    return fingerprint_of(parts)


def fingerprint_of(parts: Iterable[bytes | np.ndarray]) -> str:
    """Works like `fingerprint`, for parts that do not fit into memory together."""
    digest = hashlib.sha256()
    for part in parts:
        content = part if isinstance(part, bytes) else part.tobytes()
        digest.update(len(content).to_bytes(8, "little"))
        digest.update(content)
    return digest.hexdigest()[:16]
