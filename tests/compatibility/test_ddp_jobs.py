"""A program for torchrun sees and trains the same under `run --ddp` as it did under a release."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from ddp_jobs import CASES, run
from stored import RELEASES, unpack


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize(
    "archive", sorted(RELEASES.glob("*/ddp_jobs.tar.xz")), ids=lambda path: path.parent.name
)
def test_the_same_command_reaches_the_result_of_the_release(archive: Path, case: str, tmp_path: Path) -> None:
    unpack(archive, tmp_path / "stored")
    expected = torch.load(tmp_path / "stored" / "results.pt")[case]
    torch.testing.assert_close(run(tmp_path / "stored", case, tmp_path), expected, rtol=0, atol=1e-5)
