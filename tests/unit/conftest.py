"""Turns off Hypothesis's deadlines, which a busy machine would miss, and isolates each test's log handlers.

`--hypothesis-profile fast` tries fewer examples, and `--hypothesis-profile many` tries more.
"""

import logging

import pytest
from hypothesis import settings

settings.register_profile("no deadline", deadline=None)
settings.register_profile("fast", deadline=None, max_examples=10)
settings.register_profile("many", deadline=None, max_examples=350)
settings.load_profile("no deadline")


@pytest.fixture(autouse=True)
def _log_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the log handler of a run that a test trains in this process, so that later tests do not write to it."""
    monkeypatch.setattr(logging.getLogger("pushreduce"), "handlers", [])
