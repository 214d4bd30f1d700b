"""Loops with `prepare` that a release has stopped resume to the results that the release itself reached."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from prepared_jobs import EXACT, LINKS, NAMES, PROGRAM, assert_same_result, resume
from stored import PROMISED, RELEASES, unpack

from pushreduce.gradients.splitting import equivalence_check
from pushreduce.optimizer import trainers
from pushreduce.optimizer.batches.dealer import EqualParts
from pushreduce.optimizer.batches.divided import DividedBatches

JOBS = [
    pytest.param(stored, name, id=f"{stored.parent.name}-{name}")
    for stored in sorted(RELEASES.glob("*/prepared_jobs.tar.xz"))
    for name in NAMES
    if stored.parent.name in PROMISED or name.partition("/")[0] not in LINKS
]


@pytest.fixture(autouse=True)
def _on_simulated_ranks(monkeypatch):
    """Keeps the check from replacing torch's functions, which simulated ranks would restore in the wrong order."""
    monkeypatch.setattr(equivalence_check, "_without_noise", nullcontext)


def divide_second_batch_unequally(monkeypatch) -> None:
    """Makes the ranks divide as the releases did, which gave them 5 and 3 rows of the second batch to test the loss."""
    for owner, name in ((EqualParts, "counts"), (DividedBatches, "divide")):
        original, num_calls = getattr(owner, name), Counter[int]()

        def divide(self, *arguments, original=original, num_calls=num_calls):
            counts = original(self, *arguments)
            num_calls[self.ranks.rank] += 1
            return (5, 3) if num_calls[self.ranks.rank] == 2 else counts

        monkeypatch.setattr(owner, name, divide)


@pytest.mark.slow_except("3aec090-forecast/own", "3aec090-scaled/consensus", "b3ebb43-auto*/own")
@pytest.mark.parametrize(("stored", "name"), JOBS)
def test_a_prepared_loop_resumes(stored: Path, name: str, tmp_path: Path, monkeypatch) -> None:
    unpack(stored, tmp_path)
    monkeypatch.chdir(tmp_path)
    if name in EXACT:
        divide_second_batch_unequally(monkeypatch)
    result, expected = resume(stored.with_name(PROGRAM.name), name), torch.load("resumed.pt")[name]
    assert_same_result(name, result, expected)
    if stored.parent.name in PROMISED and name.startswith("auto"):  # It continues with its stored choice.
        torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=0.004)


@pytest.mark.parametrize("name", ["allreduce/own", "allreduce/consensus", "auto-rounded/own"])
def test_a_stopped_loop_continues_with_a_plain_optimizer(name: str, tmp_path: Path, monkeypatch) -> None:
    stored = RELEASES / "b3ebb43" / "prepared_jobs.tar.xz"
    unpack(stored, tmp_path)
    monkeypatch.chdir(tmp_path)
    trainers.load_support()  # On real ranks, the step does that when it connects them.
    result = resume(stored.with_name(PROGRAM.name), name, keeps_wrapper=False)
    expected = torch.load("resumed.pt")[name]
    assert_same_result(name, result, expected)
    torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=0.004)
