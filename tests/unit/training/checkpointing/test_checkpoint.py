"""A checkpoint is restored exactly or not at all, even if its files are damaged or the process is killed."""

from __future__ import annotations

import copy
import json
import logging
import os
import random
import shutil
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from full_disk import largest_file
from threaded_ranks import error_of, outcomes_of, results_of
from torch import nn

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training.checkpointing.checkpoint import Checkpoints, LoadedCheckpoint, fingerprint
from pushreduce.research.training.checkpointing.draft import CheckpointError, Draft, checksum_path
from pushreduce.research.training.checkpointing.verified_files import find_file_damage, read_sealed_json

MODEL = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
FINGERPRINT = fingerprint(MODEL.state_dict())
SIZES = pytest.mark.parametrize("size", [1, 2, 4])


class Killed(BaseException):
    """Stands for the death of the process at this point."""


def state_of(rank: int, step: int) -> dict[str, Any]:
    model = nn.Linear(3, 2)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(1, 3)).sum().backward()
    optimizer.step()
    return {
        "model": model.state_dict(),
        "optimizer": optimizer.state_dict(),
        "rng": {"python": random.Random(step).getstate(), "torch": torch.get_rng_state()},
        "bf16": torch.full((3,), float(rank), dtype=torch.bfloat16),
    }


def consensus_of(step: int) -> dict[str, Any]:
    return {name: torch.full_like(value, step) for name, value in MODEL.state_dict().items()}


def save(directory: Path, size: int, step: int, *, keep: int = 3) -> Path:
    return results_of(size, saving(directory, step, keep=keep))[0]


def saving(directory: Path, step: int, *, keep: int = 3) -> Callable[[Communicator], Path]:
    """Saves checkpoints, writing every second one in the background."""

    def run(communicator: Communicator) -> Path:
        checkpoints = Checkpoints(directory, communicator, keep=keep)
        checkpoints.save(
            step,
            {"marks": (communicator.rank, step)},
            consensus_of(step) if communicator.rank == 0 else None,
            {"samples": 10 * step, "algorithm": "lasgd", "by_number": {2: "b", 10: "a"}},
            in_background=step % 2 == 0,
        )
        checkpoints.settle()
        assert checkpoints.newest is not None
        return checkpoints.newest

    return run


def loading(directory: Path, model: dict[str, str] = FINGERPRINT) -> Callable[[Communicator], Any]:
    return lambda communicator: Checkpoints(directory, communicator, keep=3).load_newest(model)


def load(directory: Path, size: int) -> list[LoadedCheckpoint]:
    return results_of(size, loading(directory))


def loaded_step(directory: Path, size: int) -> int:
    """Returns the step of the newest checkpoint, after checking that each rank gets back the state it saved."""
    loaded = load(directory, size)
    (step,) = {each.facts["step"] for each in loaded}
    for rank, each in enumerate(loaded):
        assert each.own_state is not None
        assert each.own_state is not None
        assert each.own_state["marks"] == (rank, step)
    return step


def same(a: Any, b: Any) -> bool:
    if isinstance(a, torch.Tensor):
        return a.dtype == b.dtype and torch.equal(a, b)
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(same(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple):
        return type(a) is type(b) and len(a) == len(b) and all(map(same, a, b, strict=True))
    return type(a) is type(b) and a == b


@SIZES
def test_every_rank_gets_back_exactly_what_it_saved(size: int, tmp_path: Path) -> None:
    torch.manual_seed(0)
    states = [state_of(rank, 5) for rank in range(size)]

    def run(communicator: Communicator) -> LoadedCheckpoint | None:
        checkpoints = Checkpoints(tmp_path / "checkpoints", communicator, keep=1)
        checkpoints.save(5, states[communicator.rank], consensus_of(5), {"samples": 50})
        return checkpoints.load_newest(FINGERPRINT)

    for rank, loaded in enumerate(results_of(size, run)):
        assert same(loaded.own_state, states[rank])
        assert loaded.own_state is not None
        assert loaded.facts == {"samples": 50, "step": 5, "num_ranks": size, "num_workers": size}


@pytest.mark.parametrize(("saved_by", "loaded_by"), [(4, 2), (1, 4), (4, 1)])
def test_another_number_of_ranks_gets_the_consensus_model(
    saved_by: int, loaded_by: int, tmp_path: Path
) -> None:
    save(tmp_path, saved_by, 7)
    for loaded in load(tmp_path, loaded_by):
        assert loaded.own_state is None
        assert loaded.own_state is None
        assert same(loaded.consensus_state, consensus_of(7))
        assert loaded.facts["num_ranks"] == saved_by


def test_the_same_ranks_in_different_workers_get_the_consensus_model(tmp_path: Path) -> None:
    """Otherwise, the states of the hosts' leaders would be loaded into ranks that are not leaders."""

    def saving_by_host(communicator: Communicator) -> None:
        checkpoints = Checkpoints(tmp_path, communicator, keep=1, worker_of_rank=[0, 0, 1, 1])
        consensus = consensus_of(7) if communicator.rank == 0 else None
        checkpoints.save(7, state_of(communicator.rank, 7), consensus, {})
        loaded = checkpoints.load_newest(FINGERPRINT)
        assert loaded is not None
        assert loaded.own_state is not None

    results_of(4, saving_by_host)
    for loaded in load(tmp_path, 4):
        assert loaded.own_state is None
        assert same(loaded.consensus_state, consensus_of(7))
        assert (loaded.facts["num_ranks"], loaded.facts["num_workers"]) == (4, 2)


@pytest.mark.parametrize("exists", [True, False])
def test_a_run_without_checkpoints_has_none_to_load(exists: bool, tmp_path: Path) -> None:
    assert load(tmp_path if exists else tmp_path / "absent", 2) == [None, None]


@pytest.mark.parametrize("keep", [1, 3])
def test_the_last_few_are_kept_in_order_of_saving(keep: int, tmp_path: Path) -> None:
    # The steps go backwards, as after resuming from an older checkpoint, and one step is saved twice.
    steps = [100, 200, 150, 150, 9, 160]
    for step in steps:
        save(tmp_path, 2, step, keep=keep)
        assert loaded_step(tmp_path, 2) == step
    kept = sorted(path.name for path in tmp_path.iterdir())
    assert [int(name.split("-")[-1]) for name in kept] == steps[-keep:]


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-1])


def alter(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def alter_facts(path: Path) -> None:
    manifest = json.loads(path.read_text())
    manifest["facts"]["samples"] += 1
    path.write_text(json.dumps(manifest))


DAMAGES = [
    (name, damage)
    for name in ("rank0.pt", "rank1.pt", "consensus.pt", "manifest.json", "rank1.json", "consensus.json")
    for damage in (truncate, alter, Path.unlink)
] + [("manifest.json", alter_facts)]


@pytest.mark.parametrize(("name", "damage"), DAMAGES)
def test_a_damaged_file_is_named_and_the_checkpoint_before_is_used(
    name: str, damage: Callable[[Path], None], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    save(tmp_path, 2, 1)
    newest = save(tmp_path, 2, 2)
    damage(newest / name)
    with caplog.at_level(logging.WARNING):
        assert loaded_step(tmp_path, 2) == 1
    (record,) = caplog.records
    assert str(newest / name) in record.getMessage()
    # A checkpoint saved afterwards is newer than the damaged one, even if its step is earlier.
    save(tmp_path, 2, 1)
    assert loaded_step(tmp_path, 2) == 1


def test_files_mixed_from_two_checkpoints_are_rejected(tmp_path: Path) -> None:
    """This happens if copying one checkpoint over another is interrupted."""
    older, newest = save(tmp_path, 2, 1), save(tmp_path, 2, 2)
    for name in ("rank1.pt", "rank1.json"):
        shutil.copy(older / name, newest / name)
    assert loaded_step(tmp_path, 2) == 1


def test_the_run_does_not_restart_silently_if_all_checkpoints_are_damaged(tmp_path: Path) -> None:
    for step in (1, 2):
        alter(save(tmp_path, 2, step) / "rank1.pt")
    assert "all checkpoints in" in str(error_of(2, loading(tmp_path)))


@SIZES
def test_a_checkpoint_of_another_model_is_refused(size: int, tmp_path: Path) -> None:
    save(tmp_path, 2, 1)
    other = fingerprint(nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2)).state_dict())
    message = str(error_of(size, loading(tmp_path, other)))
    assert "0.weight is float32[2, 3] in the checkpoint and float32[2, 4] in this model" in message
    smaller = fingerprint(nn.Sequential(nn.Linear(3, 2)).state_dict())
    assert "1.weight is float32[2] in the checkpoint and absent in this model" in str(
        error_of(size, loading(tmp_path, smaller))
    )
    double = fingerprint(nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)).double().state_dict())
    assert "0.weight is float32[2, 3] in the checkpoint and float64[2, 3] in this model" in str(
        error_of(size, loading(tmp_path, double))
    )


@pytest.mark.parametrize("num_values", [300_000, 5_000_000])
@SIZES
def test_a_write_failure_on_one_rank_raises_on_all_and_keeps_the_earlier_checkpoint(
    size: int, num_values: int, tmp_path: Path
) -> None:
    save(tmp_path, size, 1)

    def run(communicator: Communicator) -> None:
        own = torch.zeros(num_values if communicator.rank == size - 1 else 1)
        consensus = consensus_of(2) if communicator.rank == 0 else None
        checkpoints = Checkpoints(tmp_path, communicator, keep=1)
        checkpoints.save(2, {"own": own}, consensus, {}, in_background=size > 1)
        checkpoints.settle()

    with largest_file(1_000_000):
        error = error_of(size, run)
    assert isinstance(error, CheckpointError)
    assert f"rank {size - 1} cannot save {tmp_path}/0002-step-2/rank{size - 1}.pt (File too large)" in str(
        error
    )
    assert [path.name for path in tmp_path.iterdir()] == ["0001-step-1"]
    assert loaded_step(tmp_path, size) == 1


def is_whole(checkpoint: Path) -> bool:
    manifest, damage = read_sealed_json(checkpoint / "manifest.json")
    assert manifest is not None, damage
    states = ["consensus.pt", *(f"rank{rank}.pt" for rank in range(len(manifest["worker_of_rank"])))]
    seals = {name: read_sealed_json(checksum_path(checkpoint / name))[0] for name in states}
    return not any(seal is None or find_file_damage(checkpoint / name, seal) for name, seal in seals.items())


@pytest.mark.slow_except("2-True-*", "1-False-*")
@pytest.mark.parametrize("victim", ["fsync", "replace", "unlink", "rmdir", "mkdir"])
@pytest.mark.parametrize("before", [True, False])
@pytest.mark.parametrize("size", [1, 2])
def test_a_kill_between_any_two_system_calls_leaves_whole_checkpoints(
    victim: str, before: bool, size: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Only the process dies, not the machine, so nothing has to reach the disk.
    monkeypatch.setattr(os, "fsync", lambda _: None)
    original = getattr(os, victim)
    for occurrence in range(100):
        directory = tmp_path / str(occurrence)
        save(directory, size, 1, keep=1)
        calls = iter(range(1000))

        def killed(*args: Any, calls: Any = calls, occurrence: int = occurrence, **kwargs: Any) -> Any:
            is_last = next(calls) == occurrence
            if before and is_last:
                raise Killed
            try:
                return original(*args, **kwargs)
            finally:
                if is_last:
                    raise Killed

        with monkeypatch.context() as patch:
            patch.setattr(os, victim, killed)
            outcomes = outcomes_of(size, saving(directory, 2, keep=1))
            # Unlike a real kill, this one leaves the writers running. They must be gone before the run resumes.
            for thread in threading.enumerate():
                if thread.name.startswith("checkpoint_"):
                    thread.join(timeout=30)
        was_killed = any(isinstance(outcome, BaseException) for outcome in outcomes)
        for visible in directory.glob("[!.]*"):
            assert is_whole(visible)
        assert loaded_step(directory, size) in ((1, 2) if was_killed else (2,))
        assert not list(directory.glob(".tmp-*"))
        # The next save works normally and removes the old checkpoints that the killed process left.
        save(directory, size, 3, keep=1)
        assert loaded_step(directory, size) == 3
        assert len(list(directory.iterdir())) == 1
        if not was_killed:
            assert occurrence > 0
            return
    raise AssertionError("the save never came to its end")


def test_saving_a_state_that_cannot_be_loaded_safely_fails_an_assertion(tmp_path: Path) -> None:
    def run(communicator: Communicator) -> None:
        Checkpoints(tmp_path, communicator, keep=1).save(1, {"own": {1, 2}}, consensus_of(1), {})

    assert isinstance(outcomes_of(1, run)[0], AssertionError)


def test_a_background_save_writes_a_snapshot_of_the_state(tmp_path: Path) -> None:
    """Views of one storage stay views with the same strides, and nothing is visible until the last rank has written."""

    def run(communicator: Communicator) -> LoadedCheckpoint | None:
        flat = torch.arange(24.0) + communicator.rank
        own = {
            "rows": flat[:12].view(3, 4),
            "columns": flat[12:].view(3, 4).T,
            "group": [{"all": flat, "steps": 3}],
        }
        expected = copy.deepcopy(own)
        checkpoints = Checkpoints(tmp_path, communicator, keep=1)
        consensus = consensus_of(1) if communicator.rank == 0 else None
        checkpoints.save(1, own, consensus, {}, in_background=True)
        flat.zero_()
        checkpoints.settle()
        loaded = checkpoints.load_newest(FINGERPRINT)
        assert loaded is not None
        assert loaded.own_state is not None
        assert same(loaded.own_state, expected)
        assert loaded.own_state["columns"].stride() == (1, 4)
        return loaded

    for loaded in results_of(2, run):
        loaded.own_state["group"][0]["all"].zero_()
        assert not loaded.own_state["rows"].any()


def test_a_checkpoint_is_visible_when_its_last_part_is_there(tmp_path: Path) -> None:
    """The last rank to finish publishes it without communicating, because the others are training."""
    draft = Draft.begin(tmp_path, 7, num_ranks=3, keep=1)
    manifest = {"worker_of_rank": [0, 1, 2]}
    assert not draft.write(1, {"rank1": {}}, None)
    assert not draft.write(0, {"consensus": {}, "rank0": {}}, manifest)
    assert not list(tmp_path.glob("[!.]*"))
    assert draft.write(2, {"rank2": {}}, None)
    (visible,) = tmp_path.iterdir()
    assert is_whole(visible)


def test_an_error_does_not_keep_the_copy_of_the_state(tmp_path: Path) -> None:
    """The error is kept until the next checkpoint, which needs the memory for its own copy."""
    draft = Draft.begin(tmp_path, 1, num_ranks=1, keep=1)
    own = torch.zeros(5_000_000)
    copied = weakref.ref(own)
    states = {"rank0": {"own": own}}
    del own
    with largest_file(1_000_000), pytest.raises(CheckpointError) as caught:
        draft.write(0, states, None)
    del states
    assert copied() is None, caught
