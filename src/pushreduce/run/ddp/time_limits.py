"""Lengthens the job's time limits to the timeouts of a script's process groups.

A rank may wait at the coordinator or in an average before it reaches a group's own call, so the longest timeout counts
for all waits. A limit that the user has set is kept.
"""

from __future__ import annotations

import math
import os
from datetime import timedelta

from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.mpi.startup import mpi_settings
from pushreduce.communication.mpi.startup.mpi_start import settings_made
from pushreduce.communication.torch_distributed import communicator

_LONGEST_LIMIT_SECONDS = 365 * 86400

_lengthened: set[str] = set()
"""The variables whose values come from the script's timeouts, and not from the user."""


def allow_waits_of(timeout: timedelta, coordinator: Coordinator | None = None) -> None:
    """Raises the time limits of both backends to `timeout`. Pass the coordinator once the ranks are connected."""
    seconds = math.ceil(min(timeout.total_seconds(), _LONGEST_LIMIT_SECONDS))
    limits = {
        communicator.TIME_LIMIT_VARIABLE: communicator.time_limit_seconds(),
        mpi_settings.TIME_LIMIT_VARIABLE: mpi_settings.time_limit_seconds(os.environ),
    }
    for variable, limit in limits.items():
        if seconds > limit and not _is_users_choice(variable):
            os.environ[variable] = str(seconds)
            _lengthened.add(variable)
            if coordinator is not None:
                coordinator.change_time_limit(variable, seconds)


def _is_users_choice(variable: str) -> bool:
    return variable in os.environ and variable not in _lengthened and variable not in settings_made
