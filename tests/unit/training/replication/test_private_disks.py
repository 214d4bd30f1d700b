"""A run on several disks resumes exactly after any disk is lost, and never mixes runs or histories.

The ranks are threads, and a disk is a directory. A job is a string with the letter of each rank's disk.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import socket
import subprocess
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from threaded_ranks import error_of, results_of

from pushreduce.research.training import run_directory
from pushreduce.research.training.checkpointing.checkpoint import Checkpoints, fingerprint
from pushreduce.research.training.checkpointing.names import complete_checkpoints
from pushreduce.research.training.replication import checkpoints as replicated
from pushreduce.research.training.replication.checkpoints import ReplicatedCheckpoints
from pushreduce.research.training.replication.saved_run import find_saved_run
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import Request
from pushreduce.research.training.settings.run import run_settings

FINGERPRINT = fingerprint({"weight": torch.zeros(50_000)})  # Each file takes several chunks.


class Job:
    """One rank's part of a job, which saves recognisable checkpoints instead of training."""

    def __init__(self, root, disks, communicator, *, resume, keep=3, seed=0, data_dirs=None):
        self.rank = communicator.rank
        settings = replace(run_settings(), run_dir=str(root / disks[self.rank]), resume=resume, seed=seed)
        if data_dirs is not None:
            settings = replace(
                settings, data=replace(settings.data, dataset="cifar10", data_dir=data_dirs[self.rank])
            )
        self.directory = RunDirectory.create(settings, communicator)
        self.replica = self.directory.replica
        if self.replica is not None and self.replica.identity.is_replicated:
            workers = range(len(disks))
            self.checkpoints = ReplicatedCheckpoints(
                self.directory.checkpoints, self.replica, keep=keep, worker_of_rank=workers
            )
        else:
            self.checkpoints = Checkpoints(self.directory.checkpoints, communicator, keep=keep)
        if self.rank == 0:
            self.directory.save_settings(settings)

    def begin(self, step, value=None):
        weights = {"weight": torch.full((50_000,), float(step if value is None else value))}
        with self.directory.metrics(self.rank).open("a") as file:
            file.write(f"{self.rank}:{step}\n")
        self.checkpoints.save(step, {"rank": self.rank, **weights}, weights, {}, in_background=True)

    def save(self, step, value=None):
        self.begin(step, value)
        assert self.checkpoints.await_copies()

    def load(self):
        """Returns the value in the checkpoint, and whether it came from this rank's own state."""
        loaded = self.checkpoints.load_newest(FINGERPRINT)
        if loaded is None:
            return None
        assert loaded.own_state is None or loaded.own_state["rank"] == self.rank
        (value,) = (loaded.own_state or loaded.consensus_state)["weight"].unique().tolist()
        return value, loaded.own_state is not None


def on_rank(root, disks, body, **options):
    def run_rank(communicator):
        job = Job(root, disks, communicator, **options)
        try:
            result = body(job)
            job.checkpoints.close()
            communicator.barrier()
            return result
        finally:
            if job.replica is not None:
                job.replica.close()

    return run_rank


def start(root, disks, *steps, **options):
    results_of(
        len(disks), on_rank(root, disks, lambda job: list(map(job.save, steps)), resume=False, **options)
    )


def resume(root, disks, *steps, value=None):
    """Returns what all ranks have loaded, and then saves further checkpoints."""

    def body(job):
        loaded = job.load()
        for step in steps:
            job.save(step, value)
        return loaded

    (loaded,) = set(results_of(len(disks), on_rank(root, disks, body, resume=True)))
    return loaded


def refusal(root, disks, *, resume):
    return str(error_of(len(disks), on_rank(root, disks, Job.load, resume=resume)))


def states(root, disk):
    """Returns the state files in the newest checkpoint on a disk."""
    folder = root / disk / "checkpoints"
    return " ".join(sorted(path.stem for path in (folder / complete_checkpoints(folder)[-1]).glob("*.pt")))


def tree(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file() and path.name != ".lock"}


@pytest.fixture
def link(monkeypatch):
    """An event that holds back the state files while it is clear."""
    is_open, store = threading.Event(), replicated.store_state
    complete, own = ReplicatedCheckpoints._complete, threading.local()

    def remember(self, draft):
        own.cancelled = self._replica.cancelled
        complete(self, draft)

    def held_back(*arguments):
        while not (is_open.wait(0.005) or own.cancelled.is_set()):
            pass
        store(*arguments)

    is_open.set()
    monkeypatch.setattr(ReplicatedCheckpoints, "_complete", remember)
    monkeypatch.setattr(replicated, "store_state", held_back)
    return is_open


def test_each_disk_keeps_its_share_and_rank_0_has_everything(tmp_path):
    start(tmp_path, "aabcb", 1, 2, 3, keep=2)
    assert states(tmp_path, "a") == "consensus rank0 rank1 rank2 rank3 rank4"
    assert states(tmp_path, "b") == "consensus rank0 rank1 rank2 rank4"
    assert states(tmp_path, "c") == "consensus rank3"
    for disk in "abc":
        assert sorted(os.listdir(tmp_path / disk / "checkpoints")) == ["0002-step-2", "0003-step-3"]
    for rank in range(5):
        assert (tmp_path / "a" / f"metrics.rank{rank}.jsonl").read_text() == f"{rank}:1\n{rank}:2\n{rank}:3\n"
    assert resume(tmp_path, "aaaaa") == (3, True)


@pytest.mark.slow_except("aabc-a", "cbba-b")
@pytest.mark.parametrize("lost", "abc")
@pytest.mark.parametrize("then", ["aabc", "cbba"])
def test_a_run_survives_the_loss_of_any_disk_and_then_of_another(tmp_path, lost, then):
    start(tmp_path, "aabc", 1, 2)
    for disk in (lost, then[0]):
        shutil.rmtree(tmp_path / disk)
        assert resume(tmp_path, then) == (2, True)
    first = tmp_path / then[0]
    assert states(tmp_path, then[0]) == "consensus rank0 rank1 rank2 rank3"
    assert [(first / f"metrics.rank{rank}.jsonl").read_text() for rank in range(4)] == [
        f"{rank}:1\n{rank}:2\n" for rank in range(4)
    ]


@pytest.mark.parametrize("then", ["c", "dc", "dec", "decf"])
def test_any_single_disk_is_enough_to_continue_from_the_consensus_model(tmp_path, then):
    start(tmp_path, "abc", 1, 2)
    assert resume(tmp_path, then, 3) == (2, False)
    assert resume(tmp_path, then) == (3, True)


def test_a_run_from_one_disk_moves_to_several_and_its_copies_count_as_the_same_run(tmp_path):
    start(tmp_path, "aa", 1)
    assert sorted(os.listdir(tmp_path / "a"))[:2] == [".lock", "checkpoints"], (
        "a shared disk has no new files"
    )
    shutil.copytree(tmp_path / "a", tmp_path / "c")
    assert resume(tmp_path, "ba", 2) == (1, True)
    assert resume(tmp_path, "cb") == (2, True)


@pytest.mark.parametrize("release", ["fa42fe1", "0a30a58"])
def test_a_checkpoint_of_an_earlier_release_moves_to_several_disks(tmp_path, release):
    archive = Path(__file__).parents[3] / "compatibility" / "releases" / release / "runs.tar.xz"
    subprocess.run(["tar", "-xf", archive, "-C", tmp_path], check=True, timeout=60)
    run = min(tmp_path.rglob("checkpoints")).parent.rename(tmp_path / "a")
    newest = run / "checkpoints" / complete_checkpoints(run / "checkpoints")[-1]
    model, size = (
        json.loads((newest / "manifest.json").read_text())["model"],
        len(list(newest.glob("rank*.pt"))),
    )
    for disks in ("b".ljust(size, "a"), "b" * size):
        loaded = results_of(
            size, on_rank(tmp_path, disks, lambda job: job.checkpoints.load_newest(model), resume=True)
        )
        assert {(each.path.name, each.own_state is not None) for each in loaded} == {(newest.name, True)}


def test_a_returning_host_does_not_bring_back_an_abandoned_history(tmp_path, caplog):
    start(tmp_path, "abc", 1, 2, 3)
    for disk in "bc":  # The last two checkpoints had reached only the first host when it died.
        for name in ("0002-step-2", "0003-step-3"):
            shutil.rmtree(tmp_path / disk / "checkpoints" / name)
    assert resume(tmp_path, "bcd", 2, value=-2) == (1, True)
    assert resume(tmp_path, "abd") == (-2, True)
    assert complete_checkpoints(tmp_path / "a" / "checkpoints") == ["0001-step-1", "0002-step-2"]
    assert len(list((tmp_path / "a" / "checkpoints").glob("abandoned-*"))) == 2
    assert caplog.text.count("did not continue from") == 2
    assert resume(tmp_path, "a") == (-2, False)


def test_a_returning_host_does_not_roll_the_run_back_to_its_old_complete_checkpoint(tmp_path):
    start(tmp_path, "abc", 1)
    resume(tmp_path, "bcd", 2, 3, 4, 5)
    assert resume(tmp_path, "ace") == (5, False)


def test_an_older_checkpoint_is_not_preferred_if_it_also_has_only_a_consensus_model(tmp_path):
    start(tmp_path, "ab", 1)
    resume(tmp_path, "abc", 2)
    assert resume(tmp_path, "bde") == (2, False)


def test_the_checkpoint_that_a_start_resumed_from_replaces_its_incomplete_first_one(tmp_path):
    start(tmp_path, "ab", 1)
    resume(tmp_path, "ab", 2)
    (tmp_path / "b" / "checkpoints" / "0002-step-2" / "rank0.pt").unlink()
    assert resume(tmp_path, "cb") == (1, True)


def test_a_damaged_copy_is_replaced_by_an_intact_one(tmp_path, caplog):
    start(tmp_path, "ab", 1, 2)
    path = tmp_path / "b" / "checkpoints" / "0002-step-2" / "rank1.pt"
    intact = path.read_bytes()
    path.write_bytes(intact[:1000] + b"x" + intact[1001:])
    assert resume(tmp_path, "ab") == (2, True)
    assert path.read_bytes() == intact
    assert "has been altered" in caplog.text


def test_a_run_whose_checkpoints_are_all_elsewhere_does_not_start_again(tmp_path):
    start(tmp_path, "ab", 1)
    resume(tmp_path, "ab")
    shutil.rmtree(tmp_path / "b" / "checkpoints")
    assert "no host of this job has an intact checkpoint" in refusal(tmp_path, "bc", resume=True)


@pytest.mark.parametrize(("then", "expected"), [("ab", (3, True)), ("ba", (3, True)), ("cb", (1, True))])
def test_a_slow_link_neither_stops_training_nor_costs_the_last_copied_checkpoint(
    tmp_path, link, then, expected
):
    def body(job):
        job.save(1)
        link.clear()
        job.begin(2)
        assert not job.checkpoints.make_way(is_last=False)
        assert job.checkpoints.make_way(is_last=True)
        job.begin(3)
        assert not job.checkpoints.await_copies(0.0)

    results_of(2, on_rank(tmp_path, "ab", body, resume=False, keep=1))
    assert [complete_checkpoints(tmp_path / disk / "checkpoints") for disk in "ab"] == [["0001-step-1"]] * 2
    assert resume(tmp_path, then) == expected
    assert (tmp_path / then[0] / "metrics.rank1.jsonl").read_text().startswith("1:1\n")
    assert not list((tmp_path / then[0] / "checkpoints").glob(".tmp-*"))


def test_a_full_disk_on_another_host_fails_the_checkpoint_on_all_ranks(tmp_path, monkeypatch):
    start(tmp_path, "ab", 1, keep=1)
    store = replicated.store_state

    def full_on_b(path, *arguments):
        if path.is_relative_to(tmp_path / "b"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        store(path, *arguments)

    monkeypatch.setattr(replicated, "store_state", full_on_b)
    error = error_of(2, on_rank(tmp_path, "ab", lambda job: (job.load(), job.save(2)), resume=True, keep=1))
    assert "rank 1 cannot save" in str(error)
    assert "No space left" in str(error)
    assert resume(tmp_path, "cb") == (1, True)


def test_different_runs_at_the_same_path_are_neither_mixed_nor_overwritten(tmp_path):
    start(tmp_path, "ab", 1)
    start(tmp_path, "cd", 1)
    start(tmp_path, "e", 1)
    before = tree(tmp_path)
    assert "hold different runs" in refusal(tmp_path, "nad", resume=True)
    assert "hold different runs" in refusal(tmp_path, "ae", resume=True)
    assert f"{tmp_path / 'b'} on " in (message := refusal(tmp_path, "nb", resume=False))
    assert "already holds a run" in message
    assert "holds no run to resume" in refusal(tmp_path, "nm", resume=True)
    assert tree(tmp_path) == before
    assert sorted(os.listdir(tmp_path)) == list("abcde")


def test_files_of_other_programs_stay_where_they_are(tmp_path):
    for disk in "ab":
        (tmp_path / disk).mkdir()
        (tmp_path / disk / f"{disk}.out").touch()
    start(tmp_path, "ab", 1)
    resume(tmp_path, "ba")
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*.out")) == [
        "a/a.out",
        "b/b.out",
    ]


def test_only_the_event_files_of_an_earlier_start_are_removed_from_tensorboard(tmp_path):
    start(tmp_path, "ab", 1)
    for name in ("a/events.out.tfevents.2", "b/events.out.tfevents.1", "b/notes.txt"):
        disk, file = name.split("/")
        (tmp_path / disk / "tensorboard").mkdir(exist_ok=True)
        (tmp_path / disk / "tensorboard" / file).touch()
    resume(tmp_path, "ab", 2)
    assert sorted(os.listdir(tmp_path / "b" / "tensorboard")) == ["events.out.tfevents.2", "notes.txt"]


def find(root, disks, jobs, *options):
    def body(communicator):
        request = Request(["--run-dir", str(root / disks[communicator.rank]), *options])
        return request.settings(find_saved_run(communicator, request, jobs[communicator.rank]))

    return results_of(len(disks), body)


def test_the_settings_come_from_the_host_that_took_part_last(tmp_path):
    start(tmp_path, "ab", 1, seed=1)
    results_of(2, on_rank(tmp_path, "cb", lambda job: job.replica.update_records(), resume=True, seed=2))
    found = find(tmp_path, "nab", [None] * 3, "--resume")
    assert [(each.seed, Path(each.run_dir).name) for each in found] == [(2, "n"), (2, "a"), (2, "b")]


@pytest.mark.slow_except("abc")
@pytest.mark.parametrize("disks", ["aaa", "abc"])
def test_each_host_resumes_with_its_own_data_directory(tmp_path, monkeypatch, disks):
    monkeypatch.setattr(socket, "gethostname", lambda: threading.current_thread().name)
    start(tmp_path, disks, 1, data_dirs=["/first", "/second", None])
    results_of(1, on_rank(tmp_path, "a", Job.load, resume=True, data_dirs=["/moved"]))

    def data_dirs(*options):
        return [each.data.data_dir for each in find(tmp_path, disks + "n", [None] * 4, "--resume", *options)]

    assert data_dirs() == ["/moved", "/second", None, "/moved"]
    assert data_dirs("--data-dir", "/given") == ["/given"] * 4


def test_a_restart_by_torchrun_resumes_if_any_of_its_hosts_took_part(tmp_path, monkeypatch):
    monkeypatch.setattr(run_directory, "torchrun_job", lambda: f"agent of {threading.current_thread().name}")
    start(tmp_path, "ab", 1)
    assert [each.resume for each in find(tmp_path, "nb", ["new", "agent of rank1"])] == [True, True]
    assert [each.resume for each in find(tmp_path, "ab", ["new", "newer"])] == [False, False]


def test_a_restart_by_torchrun_finds_a_run_with_a_default_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    started = {}
    for job in ("first", "second"):
        monkeypatch.setattr(run_directory, "torchrun_job", lambda job=job: job)
        (started[job],) = results_of(
            1, lambda communicator: RunDirectory.create(run_settings(), communicator)
        )
        started[job].save_settings(run_settings())
    for job, directory in started.items():
        (saved,) = results_of(1, lambda communicator, job=job: find_saved_run(communicator, Request([]), job))
        assert Path(saved.run_dir).absolute() == directory.path
    assert results_of(1, lambda communicator: find_saved_run(communicator, Request([]), "third")) == [None]


def test_a_run_keeps_its_identity_if_its_first_host_dies_while_creating_it(tmp_path, monkeypatch):
    monkeypatch.setattr(run_directory, "torchrun_job", lambda: "agent")
    start(tmp_path, "ab")
    assert not (tmp_path / "b" / "settings.yaml").exists()
    start(tmp_path, "bc", 1)
    assert resume(tmp_path, "ab") == (1, True)
