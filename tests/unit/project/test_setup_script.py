"""If a prerequisite is missing, scripts/setup.sh prints one line with the remedy and creates nothing."""

from __future__ import annotations

import platform
import sys
from pathlib import Path

import pytest
from bare_machine import Machine


class Checkout(Machine):
    """A checkout in which setup.sh is expected to refuse."""

    def refusal(self, *options: str, **environment: str) -> str:  # type: ignore[override]
        line = super().refusal("setup.sh", *options, **environment)
        assert not list(self.checkout.glob(".venv*"))
        return line


@pytest.fixture
def machine(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


@pytest.mark.slow
def test_no_compiler(machine: Checkout) -> None:
    machine.without("c++")
    assert "no C++ compiler (c++) on PATH" in machine.refusal()
    assert "apt-get install g++" in machine.refusal()


@pytest.mark.slow
def test_old_compiler(machine: Checkout) -> None:
    machine.replace("c++", "echo unknown standard >&2; exit 1")
    assert "does not support C++20" in machine.refusal()


def test_no_make(machine: Checkout) -> None:
    machine.without("make")
    assert "no make on PATH" in machine.refusal()


@pytest.mark.parametrize("version", ["3.1", "3.99"])
def test_another_python_than_the_pinned_one(machine: Checkout, version: str) -> None:
    (machine.checkout / ".python-version").write_text(f"{version}\n")
    machine.replace("python3", f'exec {sys.executable} "$@"')
    assert f"need Python {version}, found Python {platform.python_version()};" in machine.refusal()


def test_the_pinned_python_is_found_if_python3_is_another(machine: Checkout) -> None:
    machine.replace("python3", "exit 1")
    machine.replace(f"python3.{sys.version_info.minor}", f'exec {sys.executable} "$@"')
    machine.without("make")
    assert "no make on PATH" in machine.refusal()


def test_full_disk(machine: Checkout) -> None:
    machine.replace("df", "printf 'Filesystem blocks Used Available\\nx 9 9 7340032 9%% /\\n'")
    assert "only 7 GB free" in machine.refusal()


def test_unwritable_cache(machine: Checkout) -> None:
    message = machine.refusal(XDG_CACHE_HOME="/dev/null/cache")
    assert "cannot write to the cache /dev/null/cache/pushreduce" in message
    assert "XDG_CACHE_HOME" in message


def test_unknown_options(machine: Checkout) -> None:
    assert "unknown option --what" in machine.refusal("--what")
    assert "--mpi lam is not one of" in machine.refusal("--mpi", "lam")
    assert "--mpi without a value" in machine.refusal("--mpi")


def test_no_system_mpi(machine: Checkout) -> None:
    assert "no mpicxx and mpirun" in machine.refusal("--mpi", "system")


def test_old_system_mpi(machine: Checkout) -> None:
    machine.replace("mpicxx", "exit 0")
    machine.replace("mpirun", "echo 'mpirun (Open MPI) 3.1.6'")
    assert "(openmpi 3.1.6) is too old" in machine.refusal("--mpi", "system")


def test_gpu_without_gpu(machine: Checkout) -> None:
    assert "nvidia-smi does not list a GPU" in machine.refusal("--gpu")
