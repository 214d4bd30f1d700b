"""Short hashes by which hosts compare their copies of a data set without reading all of it."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

import numpy as np

MAX_COMPARED_BYTES = 2**30
"""The size of a split that the ranks of a host can afford to read together at each start."""
_NUM_ROWS = 32
_MAX_TOKENS = 2**28
"""The number of tokens that every rank can afford to read at each start."""


def spread_rows(num_samples: int) -> np.ndarray:
    """Returns the indices of a few evenly spaced samples, including the first and the last, int64."""
    return np.linspace(0, num_samples - 1, min(num_samples, _NUM_ROWS)).astype(np.int64)


def fingerprint_of_tokens(arrays: Sequence[np.ndarray]) -> str:
    """Returns a hash of all tokens, or of the first ones of each array if there are too many."""
    return fingerprint_of(tokens[: _MAX_TOKENS // len(arrays)] for tokens in arrays)


def fingerprint(*parts: bytes | np.ndarray) -> str:
    """Returns a hash of byte strings and of the elements of arrays."""
    return fingerprint_of(parts)


def fingerprint_of(parts: Iterable[bytes | np.ndarray]) -> str:
    """Works like `fingerprint`, for parts that do not fit into memory together."""
    digest = hashlib.sha256()
    for part in parts:
        # A mapped file is not copied.
        content = part if isinstance(part, bytes) else np.ravel(part).view(np.uint8).data
        digest.update(len(content).to_bytes(8, "little"))
        digest.update(content)
    return digest.hexdigest()[:16]
