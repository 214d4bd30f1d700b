"""Jobs that a release has stopped in the middle of an epoch continue at their stored places in the data."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from mid_epoch_jobs import NAMES, assert_same_result, resume
from slow_cases import slow_except
from stored import RELEASES, unpack


@pytest.mark.parametrize(
    "name", slow_except(NAMES, "train/divided/own", "loop/divided/own", "loop/join-divided/own")
)
@pytest.mark.parametrize(
    "stored", sorted(RELEASES.glob("*/mid_epoch_jobs.tar.xz")), ids=lambda path: path.parent.name
)
def test_a_job_resumes_with_the_remaining_samples(
    stored: Path, name: str, tmp_path: Path, monkeypatch
) -> None:
    unpack(stored, tmp_path)
    monkeypatch.chdir(tmp_path)
    assert_same_result(name, resume(stored.parent, name), torch.load("resumed.pt")[name])
