"""Creating a run directory has the same outcome on all ranks, overwrites nothing and leaves no stray files."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from threaded_ranks import error_of, results_of

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.research.training import run_directory, run_lock
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.run import Settings, load, run_settings

SIZES = pytest.mark.parametrize("size", [1, 2, 5])


def create(size: int, settings: Settings) -> RunDirectory:
    """Creates the directory as it is at the end of a run's set-up."""
    created = results_of(size, lambda communicator: RunDirectory.create(settings, communicator))
    assert len({each.path for each in created}) == 1
    if not settings.resume:
        created[0].save_settings(settings)
    return created[0]


def refusal(size: int, settings: Settings) -> str:
    return str(error_of(size, lambda communicator: RunDirectory.create(settings, communicator)))


def tree(path: Path) -> dict[str, bytes]:
    """Returns every file except the lock, by name."""
    files = (file for file in path.rglob("*") if file.is_file() and file.name != ".lock")
    return {str(file.relative_to(path)): file.read_bytes() for file in files}


@SIZES
def test_a_directory_holds_a_run_once_it_has_its_settings(size: int, tmp_path: Path) -> None:
    """Until then, a command that was refused can be corrected and repeated with the same directory."""
    settings = replace(run_settings(), seed=7, run_dir=str(tmp_path / "a" / "b"))
    results_of(size, lambda communicator: RunDirectory.create(settings, communicator))
    assert tree(tmp_path) == {}
    created = create(size, settings)
    assert created.path == tmp_path / "a" / "b"
    assert list(tree(tmp_path)) == ["a/b/settings.yaml"]
    # The file omits the run directory, so that it can start another run.
    assert load(created.settings_yaml) == replace(settings, run_dir=None)


def test_default_names_never_collide(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_directory.time, "strftime", lambda pattern: "TIME")
    names = [create(2, run_settings()).path.relative_to(tmp_path).as_posix() for _ in range(3)]
    assert names == [f"runs/digits-lasgd-TIME{end}" for end in ("", "-2", "-3")]


@SIZES
def test_a_directory_that_holds_a_run_is_refused_and_untouched(size: int, tmp_path: Path) -> None:
    settings = replace(run_settings(), run_dir=str(tmp_path))
    create(size, settings)
    before = tree(tmp_path)
    assert "already holds a run: add --resume" in refusal(size, replace(settings, seed=1))
    assert tree(tmp_path) == before


@SIZES
def test_resume_needs_a_run_and_changes_nothing(size: int, tmp_path: Path) -> None:
    settings = replace(run_settings(), run_dir=str(tmp_path / "run"), resume=True)
    assert "holds no run to resume" in refusal(size, settings)
    assert not (tmp_path / "run").exists()
    create(size, replace(settings, resume=False))
    before = tree(tmp_path)
    assert create(size, replace(settings, seed=1)).path == tmp_path / "run"
    assert tree(tmp_path) == before


def test_other_files_in_the_directory_do_not_make_it_a_run(tmp_path: Path) -> None:
    (tmp_path / "job.out").write_text("x")
    create(1, replace(run_settings(), run_dir=str(tmp_path)))
    assert sorted(tree(tmp_path)) == ["job.out", "settings.yaml"]


@SIZES
def test_a_place_that_cannot_be_written_is_refused(size: int, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    assert "choose another --run-dir" in refusal(
        size, replace(run_settings(), run_dir=str(tmp_path / "file"))
    )
    assert "choose another --run-dir" in refusal(
        size, replace(run_settings(), run_dir=str(tmp_path / "file" / "run"))
    )
    assert tree(tmp_path) == {"file": b"x"}


def test_a_place_below_a_file_named_runs_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs").write_text("x")
    assert "cannot be used" in refusal(2, run_settings())


@pytest.mark.parametrize("num_calls", range(2))
def test_a_full_disk_leaves_nothing_behind(
    num_calls: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = iter(range(100))
    fsync = os.fsync

    def full(descriptor: int) -> None:
        if next(calls) == num_calls:
            raise OSError(28, "No space left on device")
        fsync(descriptor)

    monkeypatch.setattr(os, "fsync", full)
    settings = replace(run_settings(), run_dir=str(tmp_path / "run"))

    def attempt(communicator: Communicator) -> str:
        try:
            RunDirectory.create(settings, communicator)
        except ValueError as error:
            return str(error)
        return ""

    message = results_of(1, attempt)[0]
    assert tree(tmp_path) == {}
    assert bool(message) == (num_calls < 1)
    assert not message or ("No space left" in message and not (tmp_path / "run").exists())


def hide_new_files_from_rank_1(monkeypatch: pytest.MonkeyPatch, num_reads: int) -> None:
    """Makes the first reads of rank 1 fail, as on a network file system that remembers missing files."""
    hidden, read = iter(range(num_reads)), Path.read_text

    def late(path: Path) -> str:
        if threading.current_thread().name == "rank1" and next(hidden, None) is not None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        return read(path)

    monkeypatch.setattr(Path, "read_text", late)


def test_a_shared_disk_that_shows_files_late_is_not_taken_for_two(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_new_files_from_rank_1(monkeypatch, 3)
    assert create(3, replace(run_settings(), run_dir=str(tmp_path / "run"))).replica is None
    assert list(tree(tmp_path)) == ["run/settings.yaml"]


def test_a_shared_disk_that_never_shows_new_files_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_new_files_from_rank_1(monkeypatch, 3)
    monkeypatch.setattr("pushreduce.communication.runtime.shared_folder._VISIBLE_SECONDS", 0.0)
    assert "cannot read its new files" in refusal(2, replace(run_settings(), run_dir=str(tmp_path / "run")))
    assert not list(tmp_path.iterdir())


@contextmanager
def held_by_another_process(path: Path) -> Iterator[subprocess.Popen[str]]:
    """Another process holds the directory's lock until its standard input is closed."""
    hold = f"""
import fcntl, sys
file = open({str(path / ".lock")!r}, "w")
fcntl.lockf(file, fcntl.LOCK_EX)
print("held", flush=True)
sys.stdin.read()
"""
    with subprocess.Popen(
        [sys.executable, "-c", hold], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None
        assert other.stdout.readline() == "held\n"
        yield other


def test_a_directory_in_use_by_another_process_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "run"
    path.mkdir()
    settings = replace(run_settings(), run_dir=str(path))
    with held_by_another_process(path) as other:
        with pytest.raises(ValueError, match="in use by another job"):
            create(1, settings)
        assert not (path / "settings.yaml").exists()
        other.communicate(timeout=30)
    create(1, settings)
    assert (path / "settings.yaml").exists()


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.ENOSYS])
def test_a_file_system_without_locks_holds_runs_too(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """One error comes from NFS 3 without its lock daemon, and the other from Lustre mounted without `flock`."""

    def no_locks(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(run_lock.fcntl, "lockf", no_locks)
    assert create(1, replace(run_settings(), run_dir=str(tmp_path / "run"))).settings_yaml.exists()
    assert "has no locks" in capsys.readouterr().err


def test_a_run_resumes_once_its_previous_job_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = replace(run_settings(), run_dir=str(tmp_path / "run"))
    create(1, settings)
    run_directory._locks.pop().close()
    with held_by_another_process(tmp_path / "run") as other:
        assert other.stdin is not None
        end = other.stdin.close
        # The other job ends once the resuming run has found the directory locked.
        monkeypatch.setattr(run_lock.time, "sleep", lambda _: end())
        create(1, replace(settings, resume=True))
