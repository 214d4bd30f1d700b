"""`scripts/test.sh --all` leaves out no test file, and skips a part only if it has passed with the same files.

The script runs in a small checkout, in which stand-ins for pytest, mpirun and the linters only note their calls.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import areas
import pytest

ROOT = areas.TESTS.parent
COPIED = (
    ".gitignore scripts/test.sh scripts/environment.sh tests/areas.py tests/fingerprint.py "
    "src/pushreduce/research/cluster/horovod_build/toolchain.py"
).split()
NOTING = 'echo "$@" >>.venv/calls; eval "${DURING_TESTS-}"'
PROGRAMS = {
    # Without its site-packages, Python starts sooner and has no packages to list.
    "python": f'[ "$1" = -m ] || exec {shlex.quote(sys.executable)} -S "$@"; {NOTING}',
    "mpirun": NOTING,
    "id": "echo 0",
    **dict.fromkeys(("ruff", "mypy", "shellcheck", "ip", "tc"), ":"),
}
SSH_TEST = "tests/unit/run/test_ssh_hosts.py"


class Checkout:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        for name in COPIED:
            self.write(name, "")
            shutil.copy(ROOT / name, folder / name)
        for name in ("src/pushreduce/__init__.py", SSH_TEST):
            self.write(name, "")
        self.write(".venv/bin/activate", "PATH=$PWD/.venv/bin:$PATH")
        for name, text in PROGRAMS.items():
            self.write(f".venv/bin/{name}", f"#!/bin/sh\n{text}\n").chmod(0o755)
        self.git("init")

    def write(self, name: str, text: str) -> Path:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def git(self, *words: str) -> None:
        subprocess.run(
            ["git", *words], cwd=self.folder, env={"PATH": os.environ["PATH"]}, check=True, timeout=60
        )

    def tested(self, *words: str, exit_code: int = 0, **variables: str) -> list[str]:
        """Runs the script, and returns the files and folders that it has given to pytest."""
        calls = self.write(".venv/calls", "")
        usual = {"PATH": os.environ["PATH"], "PUSHREDUCE_TEST_ENVIRONMENT": ".venv", "PYTHONPATH": "src"}
        done = subprocess.run(
            ["scripts/test.sh", *words],
            cwd=self.folder,
            env=usual | variables,
            capture_output=True,
            text=True,
            timeout=200,
        )
        assert done.returncode == exit_code, done.stdout + done.stderr
        return [word for word in calls.read_text().split() if word.startswith("tests/")]


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


def test_each_pattern_gives_its_area_a_file() -> None:
    files = areas.all_files()
    for area, patterns in areas.AREAS.items():
        own = [file for file in files if areas.area_of(file) == area]
        for pattern in patterns.split():
            assert any(fnmatchcase(file, pattern) for file in own), f"{pattern} of {area}"


def test_no_two_files_have_the_same_name() -> None:
    """pytest could not collect both in one run."""
    names = [Path(file).name for file in areas.all_files()]
    assert not {name for name in names if names.count(name) > 1}


@pytest.mark.slow
def test_the_areas_together_run_each_file_once(checkout: Checkout) -> None:
    files = [f"tests/{file}" for file in (*areas.all_files(), "new_folder/test_new.py")]
    for file in files:
        checkout.write(file, "")
    tested = checkout.tested("--all")
    tested.remove("tests/parallel/test_every_algorithm.py")  # It also runs on eight real ranks.
    folders = ["tests/mailbox", *["tests/parallel"] * 4]
    assert sorted(tested) == sorted([*folders, *(file for file in files if "tests/mailbox/" not in file)])
    assert checkout.tested("--all") == []


def test_a_part_is_skipped_until_a_file_changes(checkout: Checkout) -> None:
    assert checkout.tested("--all", "ssh") == [SSH_TEST]
    checkout.git("add", ".")
    assert checkout.tested("--all", "ssh") == []
    checkout.write("src/pushreduce/__init__.py", "edited = True")
    assert checkout.tested("--all", "ssh") == [SSH_TEST]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["docs/untracked.md", ".venv/bin/sshd", "data/images"])
def test_a_new_file_or_program_repeats_a_part(checkout: Checkout, name: str) -> None:
    checkout.tested("--all", "ssh")
    checkout.write(name, "")
    assert checkout.tested("--all", "ssh") == [SSH_TEST]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "exit_code"),
    [
        ({"DURING_TESTS": "exit 1"}, 1),
        ({"DURING_TESTS": f"echo edit >{SSH_TEST}; : >{SSH_TEST}"}, 0),
        ({"PYTEST_ADDOPTS": "--collect-only"}, 0),
        ({"PYTHONPATH": str(ROOT / "src")}, 0),
    ],
    ids=["failure", "undone edit", "options", "other checkout"],
)
def test_a_doubtful_run_does_not_count(checkout: Checkout, variables: dict[str, str], exit_code: int) -> None:
    for _ in range(2):
        assert checkout.tested("--all", "ssh", exit_code=exit_code, **variables) == [SSH_TEST]


@pytest.mark.slow
def test_other_settings_repeat_a_part(checkout: Checkout) -> None:
    checkout.tested("--all", "ssh")
    assert checkout.tested("--all", "ssh", PUSHREDUCE_TEST_COLD="1") == [SSH_TEST]


@pytest.mark.slow
def test_the_short_run_is_never_skipped(checkout: Checkout) -> None:
    first = checkout.tested()
    assert "tests/unit" in first
    assert sorted(checkout.tested()) == sorted(first)


@pytest.mark.slow
def test_a_run_continues_with_the_files_that_have_not_passed(checkout: Checkout) -> None:
    checkout.write(other := "tests/unit/run/test_ssh_other.py", "")
    passing_one = (
        f'for word; do case $word in --passed-files=*) echo {SSH_TEST} >>"${{word#*=}}";; esac; done'
    )
    assert checkout.tested("--all", "ssh", exit_code=1, DURING_TESTS=f"{passing_one}; exit 1") == [
        SSH_TEST,
        other,
    ]
    assert checkout.tested("--all", "ssh") == [other]
    assert checkout.tested("--all", "ssh") == []


def test_an_unknown_area_is_refused(checkout: Checkout) -> None:
    assert checkout.tested("--all", "ssh", "shh", exit_code=2) == []
