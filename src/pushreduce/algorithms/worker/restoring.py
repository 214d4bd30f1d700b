"""Puts a saved state back into an algorithm, for `pushreduce train` and for scripts.

The callers differ only in how they find out which parts all ranks have. `train` reads that from a checkpoint's manifest
(`research/training/run.py`), and the ranks of a script report what they have loaded (`guards/restart.py`).
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch

from pushreduce.algorithms.base.algorithm import Algorithm, migrate_algorithm_state

SIZES_KEY = "parameter_sizes"
"""The key under which a script's own state records the sizes of the synchronised parameters."""


class LoadedState(NamedTuple):
    """The algorithm's part of a state that was loaded. It takes effect when the model has been loaded as well."""

    samples: int | None = None
    """The number of samples to resume from. If it is None, the algorithm keeps its current count."""
    own: dict[str, Any] | None = None
    """This rank's own algorithm state, from which it can resume exactly."""
    common: dict[str, torch.Tensor] | None = None
    """The result of `Algorithm.common_state`, which serves if some rank has no own state."""


def restore(algorithm: Algorithm, loaded: LoadedState, *, is_exact: bool) -> None:
    """Continues the drained `algorithm` from the model's current parameters. All ranks must call it.

    Args:
        is_exact: Whether every rank has its own state. Otherwise the parameters must be equal on all ranks, and `own`
            may be the state of any rank, of which only the common part is used.

    Raises:
        ValueError: If the state does not fit the algorithm.
    """
    samples, own, saved = loaded
    if own is not None and is_exact:
        algorithm.load_state_dict({key: value for key, value in own.items() if key != SIZES_KEY})
    elif own is not None:
        algorithm.begin_from(migrate_algorithm_state(own))
    else:
        algorithm.begin_at(algorithm.progress.samples if samples is None else samples)
        for name, live in algorithm.common_state().items():
            if saved and name in saved and saved[name].shape == live.shape:
                live.copy_(saved[name])
