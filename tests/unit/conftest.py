"""Loads the Hypothesis profiles, and isolates each test's log handlers and optimizers."""

import logging
import sys

import hypothesis_profiles  # noqa: F401
import pytest


@pytest.fixture(autouse=True)
def _log_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the log handler of a run that a test trains in this process, so that later tests do not write to it."""
    monkeypatch.setattr(logging.getLogger("pushreduce"), "handlers", [])


@pytest.fixture(autouse=True)
def _optimizers_of_its_own() -> None:
    """Forgets the optimizers that earlier tests have left open. Accelerate's checks would take them for this test's."""
    if trainers := sys.modules.get("pushreduce.engine.trainers"):
        trainers.optimizers.clear()
