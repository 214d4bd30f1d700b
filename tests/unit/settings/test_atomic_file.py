"""Wherever a write is interrupted, the file is either the complete old one or the complete new one."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from pushreduce.settings.atomic_file import atomic_directory, atomic_file, write_atomically


class Killed(BaseException):
    """Stands for the end of the process."""


@pytest.mark.parametrize("call", ["fsync", "replace"])
@pytest.mark.parametrize("occurrence", [0, 1])
def test_a_file_is_the_old_one_or_the_new_one_whole(
    call: str, occurrence: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    original, calls = getattr(os, call), iter(range(10))

    def killed(*args: object) -> object:
        if next(calls) == occurrence:
            raise Killed
        return original(*args)

    monkeypatch.setattr(os, call, killed)
    try:
        write_atomically(path, b"new")
        # The file is replaced only once, so a second replacement never happens.
        assert (call, occurrence) == ("replace", 1)
    except Killed:
        pass
    assert path.read_bytes() == (b"old" if occurrence == 0 else b"new")


def test_a_writer_that_raises_leaves_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")

    def write_half() -> None:
        with atomic_file(path) as file:
            file.write(b"half of the ne")
            raise Killed

    with pytest.raises(Killed):
        write_half()
    assert {each.name: each.read_bytes() for each in tmp_path.iterdir()} == {"file": b"old"}


@pytest.mark.parametrize("end", [None, 0, 1])
def test_a_directory_is_the_old_one_or_the_new_one_behind_its_link(
    end: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds whichever of the two renames fails."""
    (tmp_path / "disk" / "old").mkdir(parents=True)
    (tmp_path / "link").symlink_to("disk")
    replace, calls = os.replace, iter(range(10))

    def failing(*paths: Path) -> None:
        if next(calls) == end:
            raise Killed
        replace(*paths)

    monkeypatch.setattr(os, "replace", failing)
    with suppress(Killed), atomic_directory(tmp_path / "link", replace=True) as unfinished:
        (unfinished / "new").mkdir()
    assert (tmp_path / "link").is_symlink()
    assert [each.name for each in (tmp_path / "link").iterdir()] == ["new" if end is None else "old"]
    assert len(list(tmp_path.iterdir())) == 2


def test_the_first_of_two_writers_keeps_the_directory(tmp_path: Path) -> None:
    path = tmp_path / "made"

    def make() -> None:
        with atomic_directory(path) as second:
            (second / "second").touch()
            path.mkdir()
            (path / "first").touch()

    with pytest.raises(FileExistsError, match="made exists: remove it"):
        make()
    assert [each.name for each in tmp_path.rglob("*")] == ["made", "first"]


def start_making(path: Path, *, then: str) -> subprocess.Popen[str]:
    """Starts a process that begins to replace the directory `path` by one with a file "half", and then runs `then`."""
    program = f"""
import os, signal, sys
from pathlib import Path
from pushreduce.settings.atomic_file import atomic_directory
with atomic_directory(Path(sys.argv[1]), replace=True) as new:
    (new / "half").touch()
    print(flush=True)
    {then}
"""
    process = subprocess.Popen(
        [sys.executable, "-c", program, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "\n"
    return process


def test_only_the_workspaces_of_killed_processes_are_removed(tmp_path: Path) -> None:
    path = tmp_path / "made"
    with (
        start_making(path, then="sys.stdin.read()") as killed,
        start_making(path, then="sys.stdin.read()") as living,
        start_making(tmp_path / "made-too", then="sys.stdin.read()") as other,
    ):
        for process in (killed, other):
            process.kill()
            process.wait()
        assert len(list(tmp_path.rglob("half"))) == 3
        with atomic_directory(path) as new:
            (new / "whole").touch()
        assert [each.name for each in path.iterdir()] == ["whole"]
        # The second one is in the workspace of another directory.
        assert len(list(tmp_path.rglob("half"))) == 2
        living.communicate()
    assert [each.name for each in path.iterdir()] == ["half"]
    with atomic_directory(tmp_path / "made-too"):
        pass
    assert {each.name for each in tmp_path.iterdir()} == {"made", "made-too"}


def test_a_directory_that_a_killed_process_had_moved_away_comes_back(tmp_path: Path) -> None:
    path = tmp_path / "made"
    path.mkdir()
    (path / "old").touch()
    # The first rename moves the old directory away, and the second would put the new one in its place.
    kill = "replace = os.replace; os.replace = lambda *p: (replace(*p), os.kill(os.getpid(), signal.SIGKILL))"
    with start_making(path, then=kill) as process:
        assert process.wait() == -signal.SIGKILL
    assert not path.exists()
    with suppress(Killed), atomic_directory(path, replace=True):
        raise Killed
    assert [each.name for each in tmp_path.rglob("*")] == ["made", "old"]
