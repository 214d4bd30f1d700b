"""Loops with `prepare` that a release has stopped resume to the results that the release itself reached."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from prepared_jobs import NAMES, PROGRAM, assert_same_result, resume
from slow_cases import slow_except
from stored import RELEASES, unpack


@pytest.mark.parametrize("name", slow_except(NAMES, "forecast/own", "scaled/consensus"))
@pytest.mark.parametrize(
    "stored", sorted(RELEASES.glob("*/prepared_jobs.tar.xz")), ids=lambda path: path.parent.name
)
def test_a_prepared_loop_resumes(stored: Path, name: str, tmp_path: Path, monkeypatch) -> None:
    unpack(stored, tmp_path)
    monkeypatch.chdir(tmp_path)
    assert_same_result(name, resume(stored.with_name(PROGRAM.name), name), torch.load("resumed.pt")[name])
