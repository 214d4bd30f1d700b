"""The same command continues what a release's `run --ssh` has left in `.pushreduce/ssh/` and on the hosts."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from ssh_jobs import NOTES, TERMINAL, UNCHANGED_CASE, folders_on_hosts, restore, resume, running
from stored import RELEASES, unpack
from unchanged_jobs import assert_same_result, outputs_of


@pytest.fixture(params=sorted(RELEASES.glob("*/ssh_jobs.tar.xz")), ids=lambda path: path.parent.name)
def stored(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    unpack(request.param, tmp_path / "stored")
    return tmp_path / "stored"


@pytest.mark.slow_except("3b9355a")
def test_the_results_that_the_release_left_on_the_hosts_are_fetched(stored: Path, tmp_path: Path) -> None:
    root = tmp_path / "machines"
    restore(stored, "unfetched", root)
    assert not list((root / TERMINAL).glob("rank*.pt"))
    with running("unfetched", root) as job:
        (output,) = outputs_of([job], 2)
    assert "the last job had finished" in output
    for rank, folder in enumerate(folders_on_hosts(root)):
        name = f"rank{rank}.pt"
        assert (root / TERMINAL / name).read_bytes() == (folder / "work" / name).read_bytes()


@pytest.mark.slow
def test_a_stopped_job_resumes_in_its_folders_on_the_hosts(stored: Path, tmp_path: Path) -> None:
    root = tmp_path / "machines"
    restore(stored, "stopped", root)
    (root / TERMINAL / NOTES).unlink()
    assert_same_result(UNCHANGED_CASE, resume(root), torch.load(stored / "resumed.pt"))
    # Only the ledger says that the hosts have this file from the working directory.
    assert not any((folder / "work" / NOTES).exists() for folder in folders_on_hosts(root))
