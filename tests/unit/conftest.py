"""Loads the Hypothesis profiles, isolates each test's log handlers and optimizers, and spares runs their figure."""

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
    if trainers := sys.modules.get("pushreduce.optimizer.trainers"):
        trainers.optimizers.clear()


@pytest.fixture(autouse=True)
def _runs_without_figure(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaves out the figure at the end of a run in this process, which may take longer than the run itself.

    The end-to-end tests check that a run draws it, and `cli/test_compare.py` checks the drawing.
    """
    if console := sys.modules.get("pushreduce.research.training.console"):
        monkeypatch.setattr(console, "draw_curves", lambda *_: None)
