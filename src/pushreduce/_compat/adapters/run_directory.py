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
    """Programs that use the old `Settings` class never call `save_settings`, so this does it for them."""
    directory = current(cls, settings, communicator)
    if isinstance(settings, old.Settings) and not settings.resume:
        agree_with_root(communicator, lambda: directory.save_settings(settings))
    return directory
