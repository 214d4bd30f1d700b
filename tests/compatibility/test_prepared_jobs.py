"""Loops with `prepare` that a release has stopped resume to the results that the release itself reached."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from prepared_jobs import LINKS, NAMES, PROGRAM, assert_same_result, resume
from stored import PROMISED, RELEASES, unpack

JOBS = [
    pytest.param(stored, name, id=f"{stored.parent.name}-{name}")
    for stored in sorted(RELEASES.glob("*/prepared_jobs.tar.xz"))
    for name in NAMES
    if stored.parent.name in PROMISED or name.partition("/")[0] not in LINKS
]


@pytest.mark.slow_except("3aec090-forecast/own", "3aec090-scaled/consensus", "b3ebb43-auto*/own")
@pytest.mark.parametrize(("stored", "name"), JOBS)
def test_a_prepared_loop_resumes(stored: Path, name: str, tmp_path: Path, monkeypatch) -> None:
    unpack(stored, tmp_path)
    monkeypatch.chdir(tmp_path)
    result, expected = resume(stored.with_name(PROGRAM.name), name), torch.load("resumed.pt")[name]
    assert_same_result(name, result, expected)
    if stored.parent.name in PROMISED and name.startswith("auto"):  # It continues with its stored choice.
        torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=0.004)
