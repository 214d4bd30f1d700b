"""Tests that a `Trainer` can go on after one of its callbacks has loaded the best model."""

from __future__ import annotations

from contextlib import contextmanager
from types import SimpleNamespace

import pytest

pytest.importorskip("transformers")

from pushreduce.integrations import transformers as integration
from pushreduce.integrations.sync_points import SyncPoints


def test_the_next_step_leaves_the_consensus_model(monkeypatch):
    events = []

    @contextmanager
    def consensus(*_):
        events.append("entered")
        yield
        events.append("left")

    monkeypatch.setattr(SyncPoints, "end", lambda _: None)
    trainer = SimpleNamespace(args=None, callback_handler=SimpleNamespace(callbacks=[]))
    callback = integration.PushReduceCallback()
    callback._run = integration._Run(trainer, SimpleNamespace(communicator=None, consensus=consensus))
    callback._run.at_end(lambda: events.append("loaded"))
    callback.on_step_begin(None, None, None)
    assert events == ["entered", "loaded", "left"]
