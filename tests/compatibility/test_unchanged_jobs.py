"""Jobs that a release's `pushreduce run` has stopped resume from their `.pushreduce/` with the same command."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from stored import RELEASES, unpack
from unchanged_jobs import CASES, assert_same_result, resume

from pushreduce.run.trainers import state_file

every_case = pytest.mark.parametrize("case", CASES)


@pytest.fixture(params=sorted(RELEASES.glob("*/unchanged_jobs.tar.xz")), ids=lambda path: path.parent.name)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    unpack(request.param, tmp_path / "stored")
    return tmp_path / "stored"


@every_case
def test_the_stored_states_open(stored: Path, case: str) -> None:
    expected = torch.load(stored / "resumed.pt")[case]
    steps = []
    for path in stored.glob(f"states/{case}/*/*"):
        state = state_file.read(path)
        assert state["weights"].keys() == expected["weights"].keys()
        assert len(state["optimizer"]["state"]) == len(state["weights"])
        assert state["trainer"]["global_step"] == state_file.step_of(path)
        steps.append(state_file.step_of(path))
    assert max(steps) + 1 == expected["taken"][0]


@pytest.mark.slow
@every_case
def test_the_same_command_reaches_the_result_of_the_release(stored: Path, case: str, tmp_path: Path) -> None:
    assert_same_result(case, resume(stored, case, tmp_path), torch.load(stored / "resumed.pt")[case])
