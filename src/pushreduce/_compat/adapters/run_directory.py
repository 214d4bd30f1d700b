"""`RunDirectory.create` of commit fa42fe1, which also saved the settings."""

from __future__ import annotations

from collections.abc import Callable

from pushreduce._compat.adapters import settings as old
from pushreduce.communication.interface.agreement import agree_with_root
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.training.run_directory import RunDirectory
from pushreduce.training.settings.run import Settings


def create(
    current: Callable[..., RunDirectory], cls: type, settings: Settings, communicator: Communicator
) -> RunDirectory:
    """Creates the run directory, and saves a new run's settings if they are of the old `Settings` class.

    Programs that use that class never call `save_settings`.
    """
    directory = current(cls, settings, communicator)
    if isinstance(settings, old.Settings) and not settings.resume:
        agree_with_root(communicator, lambda: directory.save_settings(settings))
    return directory
