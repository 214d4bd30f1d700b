"""Warns at exit if a script's last steps have never been in a consensus model, which it then cannot have saved."""

from __future__ import annotations

from functools import cache

from torch import nn

from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.communication.interface.remedies import remedy
from pushreduce.communication.runtime.health import shutdown

_models: set[int] = set()
"""The ids of those whose ranks have different weights. The models themselves may be freed before the exit."""


def note_step(model: nn.Module, algorithm: Algorithm) -> None:
    """Notes a step after which the ranks' weights differ."""
    if algorithm.communicator.is_real and algorithm.communicator.rank == 0:
        _watch_exit()
        _models.add(id(model))


def note_consensus(model: nn.Module) -> None:
    _models.discard(id(model))


@cache
def _watch_exit() -> None:
    shutdown.before_shut_down(_warn)


def _warn() -> None:
    if _models and not shutdown.has_failed():
        shutdown.say(
            remedy(
                "pushreduce: warning: the script has not entered consensus() after its last step, so what it has saved "
                "or evaluated since is one rank's own model: do that inside `with optimizer.consensus():`, "
                "on all ranks",
                if_unchanged="pushreduce: warning: training has ended early, so each rank has kept its own weights",
            )
        )
