"""The ignore files of a working directory: what they leave out, and the mistakes that stop a start."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.ignore_file import IGNORE_FILE, IgnoreFile, escaped
from pushreduce.run.ssh.selection import Selection


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    (tmp_path / "job").mkdir()
    monkeypatch.chdir(tmp_path / "job")
    monkeypatch.setenv("HOME", str(tmp_path))


def write(texts):
    for name, text in texts.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def selected():
    return {name for name in Selection().listing().files if not name.endswith(IGNORE_FILE)}


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
@pytest.mark.parametrize(
    ("outer", "inner"),
    [
        ("", "*"),
        ("", "/x.log"),
        ("", "b/y"),
        ("*.log", "!x.log"),
        ("*.log", "!b/"),
        ("a/", "!y"),
        ("b/", "!b/"),
        ("*\n!*/\n!y", "b"),
        ("a/**\n!a/y", ""),
        ("**/b/*.log\ny/", ""),
        ("!\n/", ""),
    ],
)
def test_nested_files_select_what_git_would(outer, inner):
    write({folder + file: "" for folder in ("", "a/", "b/", "a/b/") for file in ("x.log", "y")})
    write({IGNORE_FILE: outer, f"a/{IGNORE_FILE}": inner})
    subprocess.run(["git", "init", "--quiet"], check=True)
    command = ["git", "ls-files", "--others", f"--exclude-per-directory={IGNORE_FILE}"]
    of_git = subprocess.check_output(command, text=True).split()
    assert selected() == {name for name in of_git if not name.endswith(IGNORE_FILE)}


def test_a_nested_file_is_read_once_when_needed_and_applies_to_names_that_do_not_exist():
    write({IGNORE_FILE: '"a"'})
    ignore_file = IgnoreFile()
    write({f"a/{IGNORE_FILE}": "out/\n!.env"})
    assert ignore_file.lists("a/out/new/model.pt")
    os.remove(f"a/{IGNORE_FILE}")
    assert ignore_file.leaves_out("a/b/out/")
    assert not ignore_file.leaves_out("out/")
    assert [ignore_file.is_wanted(name) for name in ("a/.env", ".env", "a/out/.env")] == [True, False, False]


@pytest.mark.parametrize("name", ["key [old].json", "#key", "!key", "a/b*\\c"])
def test_the_advised_line_names_its_file(name):
    write({IGNORE_FILE: f"!{escaped(name)}"})
    assert IgnoreFile().is_wanted(name)


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("private/  # patients", "private/"),
        ("private/#patients", "private/"),
        ("*.csv # patients", "private/patients.csv"),
        ("*.{{txt,csv}}", "private/patients.csv"),
        ("privat[ae] # patients", "private/"),
        ("{here}/private/", "private/"),
        ("~/job/private", "private/"),
        ("$HOME/job/private", "private/"),
        ("../job/private", "private/"),
        ("job/private", "private/"),
        ("private\\patients.csv", "private/patients.csv"),
        (".\\private", "private/"),
        ('"private"', "private/"),
        ("\u201cmy notes\u201d", "my notes"),
        ("old_runs/ private/", "private/"),
        ("old_runs,private", "private/"),
        ("- private", "private/"),
        ("\ufeffprivate/", "private/"),
        ("Private/", "private/"),
        ("my\u00a0notes", "my notes"),
        ("[2024] scans", r"\[2024\] scans"),
        ("!.env # needed", "!.env"),
    ],
)
def test_a_line_that_misses_what_it_means_stops_the_start_and_its_remedy_works(line, remedy):
    write(dict.fromkeys(["private/patients.csv", "my notes", "[2024] scans", ".env"], ""))
    write({IGNORE_FILE: f"# first\n{line.format(here=os.getcwd())}"})
    with pytest.raises(UsageError, match=f"^{IGNORE_FILE}:2: .* put {re.escape(remedy)} alone"):
        Selection()
    write({IGNORE_FILE: ""})
    before = selected()
    write({IGNORE_FILE: remedy})
    assert len(selected() ^ before) == 1


def test_lines_for_absent_entries_and_harmless_mistakes_pass():
    write(dict.fromkeys(["old runs/x", "old/x", "a #1", "a", "logs/x", "data/x"], ""))
    lines = [
        "*.mp4",
        "absent/ # data",
        "old runs/",
        "a #1",
        "logs/",
        "Logs/",
        "!.env",
        "/mnt/data",
        "[Z-a]b c",
    ]
    write({IGNORE_FILE: "\n".join(lines)})
    assert selected() == {"old/x", "a", "data/x"}


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        (f"a/{IGNORE_FILE}", "a/private", f"a/{IGNORE_FILE}:1: .* mean a/private: put private alone"),
        (f"a/{IGNORE_FILE}", "private\\", f"a/{IGNORE_FILE}:1: .* is no valid pattern"),
        (f"a/{IGNORE_FILE}", "\0", f"a/{IGNORE_FILE} cannot be read"),
        (f"{IGNORE_FILE}.txt", "a", f"move its lines to {IGNORE_FILE}"),
        ("a/pushreduceignore", "private", f"move its lines to a/{IGNORE_FILE}"),
    ],
)
def test_a_nested_or_misnamed_file_is_named_in_its_error(name, text, message):
    write({"a/private": "", name: text})
    with pytest.raises(UsageError, match=message):
        Selection()


def test_a_result_does_not_turn_a_line_into_a_mistake_while_the_job_runs():
    write({IGNORE_FILE: "out/ # results"})
    selection = Selection()
    write({"out/model": ""})
    assert "out/model" in selection.listing().files
