"""Tests what `pushreduce install-horovod` finds, plans and refuses in environments that lack pushreduce.

Nothing is built or installed. The environments have a fake torch with only a version, and MPI is a shell script.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from bare_machine import MPICH, Machine

from pushreduce.research.cluster.horovod_build import cuda_toolkit, target, toolchain, wheel


def fake_nvcc(home: Path, release: str) -> None:
    (home / "bin").mkdir(parents=True, exist_ok=True)
    (home / "bin" / "nvcc").write_text(
        f"#!/bin/sh\necho 'Cuda compilation tools, release {release}, V{release}.88'\n"
    )
    (home / "bin" / "nvcc").chmod(0o755)


class Environment(Machine):
    """A machine with MPICH and an activated environment that has torch and pip."""

    def __init__(self, directory: Path, torch: str = "2.16.0+cpu") -> None:
        super().__init__(directory)
        self.prefix = directory / "env"
        subprocess.run(
            [sys.executable, "-m", "venv", "--without-pip", str(self.prefix)], check=True, timeout=60
        )
        (self.site_packages,) = self.prefix.glob("lib/python*/site-packages")
        self.module("pip")
        self.torch(torch)
        (directory / "mpi").mkdir()
        (directory / "mpi" / "libmpi.so.12").write_bytes(b"\x7fELF of no use")
        self.replace("mpirun", MPICH)
        self.replace(
            "mpicxx", f'case $1 in -show) echo "c++ -L{directory}/mpi -lmpi";; *) echo libmpi.so;; esac'
        )

    def module(self, name: str, text: str = "") -> None:
        (self.site_packages / name).mkdir(exist_ok=True)
        (self.site_packages / name / "__init__.py").write_text(text)

    def torch(self, version: str, cuda: str | None = None) -> None:
        self.module("torch", f"from types import SimpleNamespace\n__version__ = {version!r}\n"
                             f"version = SimpleNamespace(cuda={cuda!r})\n")  # fmt: skip

    def horovod(self, key: str | None) -> None:
        """Fakes a Horovod that was built for `key`. If `key` is None, it was not built by pushreduce."""
        self.module("horovod")
        information = self.site_packages / "horovod-0.28.1.dist-info"
        information.mkdir(exist_ok=True)
        (information / "METADATA").write_text("Metadata-Version: 2.1\nName: horovod\nVersion: 0.28.1\n")
        if key is not None:
            (self.site_packages / "horovod" / "built_for.py").write_text(f'KEY = """{key}"""\n')

    def gpu(self, nvcc: str | None, torch_cuda: str = "13.0") -> None:
        """Adds a GPU, a torch for it and, unless `nvcc` is None, a toolkit of that release in CUDA_HOME."""
        self.torch("2.16.0", cuda=torch_cuda)
        self.replace("nvidia-smi", "echo GPU 0")
        if nvcc is not None:
            fake_nvcc(self.directory / "cuda", nvcc)

    def run(self, script: str, *options: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return super().run(script, *options, CUDA_HOME=str(self.directory / "cuda"), **environment)

    @property
    def path(self) -> str:
        return f"{self.prefix}/bin{os.pathsep}{self.programs}"

    def refused(self, *options: str) -> str:
        before = sorted(self.prefix.rglob("*.py"))
        line = self.refusal("install_horovod.sh", *options, PATH=self.path)
        assert sorted(self.prefix.rglob("*.py")) == before
        return line

    def plan(self, *options: str) -> str:
        """Returns the output of a dry run."""
        result = self.run("install_horovod.sh", "--dry-run", *options, PATH=self.path)
        assert (result.returncode, result.stderr) == (0, "")
        return result.stdout

    def wheel_dir(self) -> Path:
        found = re.search(r"will be built .* and cached in (.*)$", self.plan(), re.MULTILINE)
        assert found
        return Path(found[1])


@pytest.fixture
def environment(tmp_path: Path) -> Environment:
    return Environment(tmp_path)


# --- what it finds ------------------------------------------------------------------------------------------


def test_it_says_what_it_found_and_would_do(environment: Environment) -> None:
    said = environment.plan()
    assert f"in {environment.prefix}, torch 2.16.0+cpu (C++20)" in said
    assert f"mpich 4.2.0 at {environment.programs}/mpicxx, without NCCL" in said
    assert "will be built" in said
    assert environment.wheel_dir().parent == environment.cache / "pushreduce"


@pytest.mark.slow
def test_a_cached_wheel_is_used_only_for_the_same_torch(environment: Environment) -> None:
    cached = environment.wheel_dir()
    cached.mkdir()
    (cached / "key.txt").touch()
    assert f"will be installed from the cache: {cached}" in environment.plan()
    environment.torch("2.15.0+cpu")
    assert "torch 2.15.0+cpu (C++20)" in environment.plan()
    assert environment.wheel_dir() != cached


def test_a_matching_horovod_is_not_installed_again(environment: Environment) -> None:
    library = environment.directory / "mpi" / "libmpi.so.12"
    environment.horovod(target.Target("2.16.0+cpu", "mpich 4.2.0", str(library)).key)
    assert "Horovod 0.28.1 is installed" in environment.plan()
    environment.torch("2.15.0+cpu")
    refusal = environment.refused()
    assert "built for something else (torch 2.16.0+cpu" in refusal
    assert "add --replace to install one for torch 2.15.0+cpu" in refusal
    assert "will be built" in environment.plan("--replace")


def test_a_horovod_from_elsewhere_is_kept(environment: Environment) -> None:
    environment.horovod(None)
    refusal = environment.refused()
    assert "Horovod 0.28.1 was not built by pushreduce" in refusal
    assert "pushreduce install-horovod --check" in refusal
    assert "will be built" in environment.plan("--replace")


def test_an_mpi_from_pypi_is_named(environment: Environment) -> None:
    assert f"from PyPI into {environment.prefix}" in environment.plan("--mpi", "mpich")


def test_the_wheel_depends_on_every_part(monkeypatch: pytest.MonkeyPatch) -> None:
    original = target.Target("2.16.0", "mpich 5.0.2", "/a/libmpi.so")
    changes = (
        {},
        {"torch_version": "2.16.1"},
        {"mpi": "mpich 4.0"},
        {"mpi_library": "/b/libmpi.so"},
        {"cuda": target.CudaToolkit(Path("/cuda"), "13.0")},
    )
    keys = {replace(original, **change).key for change in changes}
    monkeypatch.setattr(target.sysconfig, "get_platform", lambda: "another-platform")
    keys.add(original.key)
    monkeypatch.setattr(target.edits, "edits", lambda *_: [])
    keys.add(original.key)
    assert len(keys) == len(changes) + 2


@pytest.mark.parametrize(
    ("output", "expected"),
    [("mpirun (Open MPI) 4.1.4", "openmpi 4.1.4"), ("mpirun (OpenRTE) 4.1", "openmpi 4.1")],
)
def test_open_mpi_is_recognised(environment: Environment, output: str, expected: str) -> None:
    environment.replace("mpirun", f"echo '{output}'")
    assert f"{expected} at {environment.programs}/mpicxx" in environment.plan()


def test_a_library_of_the_environment_is_found_relative_to_horovod() -> None:
    rpath = target.find_rpath("/e/lib", "/e", "/e/lib/python3.11/site-packages")
    assert rpath == "$ORIGIN/../../../.."
    assert target.find_rpath("/usr/lib/x", "/e", "/e/lib/python3.11/site-packages") == "/usr/lib/x"


def test_a_linker_script_is_not_taken_for_the_library(tmp_path: Path) -> None:
    (tmp_path / "libmpi.so").write_text("INPUT(libmpi.so.12)")
    (tmp_path / "libmpi.so.12").write_bytes(b"\x7fELF")
    assert toolchain.find_mpi_library(f"c++ -I/x -L{tmp_path} -lmpi", "libmpi.so") == str(
        tmp_path / "libmpi.so.12"
    )
    with pytest.raises(ValueError, match="cannot find the library that mpicxx links with"):
        toolchain.find_mpi_library("c++ -lmpi", str(tmp_path / "none" / "libmpi.so"))


@pytest.mark.parametrize("version", ["2.15.0+cpu", "2.16.0+cu130", "2.16.0a0+git123"])
def test_torch_within_the_bounds(version: str) -> None:
    assert target.problem_with_torch(version) == ""


# --- where it refuses ---------------------------------------------------------------------------------------


def test_no_environment(environment: Environment) -> None:
    line = environment.refusal("install_horovod.sh")
    assert "no environment is active" in line
    assert "source ENV/bin/activate" in line
    environment.without("python")
    assert "no environment is active (there is no python on PATH)" in environment.refusal(
        "install_horovod.sh"
    )


@pytest.mark.slow_except("2.14.1-*")
@pytest.mark.parametrize(("version", "what"), [("2.14.1", "old"), ("1.13.1+cu117", "old"), ("2.17.0", "new")])
def test_torch_out_of_bounds(environment: Environment, version: str, what: str) -> None:
    environment.torch(version)
    assert f"torch {version} is too {what} (needed: 2.15 or newer, below 2.17)" in environment.refused()


@pytest.mark.slow
def test_no_torch_or_a_broken_one(environment: Environment) -> None:
    environment.module("torch", "raise ImportError('libtorch.so:\\n no such file')")
    assert "torch cannot be imported (libtorch.so: no such file); reinstall it" in environment.refused()
    (environment.site_packages / "torch" / "__init__.py").unlink()
    (environment.site_packages / "torch").rmdir()
    assert f"the environment {environment.prefix} has no torch" in environment.refused()


def test_no_pip(environment: Environment) -> None:
    (environment.site_packages / "pip" / "__init__.py").unlink()
    (environment.site_packages / "pip").rmdir()
    assert "has no pip; run: python -m ensurepip" in environment.refused()


def test_no_compiler_or_an_old_one(environment: Environment) -> None:
    environment.replace("c++", 'case "$*" in *std=c++20*) exit 1;; esac')
    assert "does not support C++20" in environment.refused()
    environment.without("c++")
    assert "no C++ compiler (c++) on PATH" in environment.refused()


@pytest.mark.slow
def test_half_an_mpi_or_none(environment: Environment) -> None:
    environment.without("mpirun")
    assert "mpicxx is on PATH, but mpirun is not" in environment.refused()
    environment.without("mpicxx")
    line = environment.refused()
    assert "neither mpicxx nor mpirun is on PATH" in line
    assert "pushreduce install-horovod --mpi mpich" in line
    environment.replace("mpirun", MPICH)
    assert "mpirun is on PATH, but the compiler wrapper mpicxx is not" in environment.refused()


def test_an_mpi_that_is_not_supported(environment: Environment) -> None:
    environment.replace("mpirun", "echo 'mpirun (Open MPI) 3.1.6'")
    assert "is too old (openmpi 3.1.6; needed: Open MPI 4.1 or MPICH 4)" in environment.refused()
    environment.replace("mpirun", "echo SomeMPI 7")
    assert "belongs to neither Open MPI nor MPICH" in environment.refused()


def test_a_second_mpi_beside_the_environments_own(environment: Environment) -> None:
    (environment.prefix / "bin" / "mpirun").touch()
    assert f"{environment.prefix} already has an MPI" in environment.refused("--mpi", "openmpi")


@pytest.mark.slow
def test_gpu_without_cuda_or_without_gpu(environment: Environment) -> None:
    assert "torch 2.16.0+cpu is built without CUDA" in environment.refused("--gpu")
    environment.torch("2.16.0+cu130", cuda="13.0")
    assert "nvidia-smi does not list a GPU" in environment.refused("--gpu")
    assert "without NCCL" in environment.plan()


@pytest.mark.slow
def test_nvcc_must_suit_torch_and_is_in_the_key(environment: Environment) -> None:
    environment.gpu(nvcc="13.0")
    assert f"with NCCL (CUDA 13.0 at {environment.directory}/cuda/bin/nvcc)" in environment.plan()
    first = environment.wheel_dir()
    environment.gpu(nvcc="13.1")
    assert environment.wheel_dir() != first
    environment.gpu(nvcc="12.8")
    assert "belongs to CUDA 12.8, but torch is built for CUDA 13.0" in environment.refused("--gpu")
    assert "without NCCL" in environment.plan()


@pytest.mark.slow
def test_without_a_toolkit_the_one_on_pypi_is_offered(environment: Environment) -> None:
    environment.gpu(nvcc=None)
    said = environment.plan()
    assert "through host memory instead of NCCL: there is no working nvcc" in said
    assert "add --nvcc-from-pypi" in said
    home = environment.cache / "pushreduce" / "cuda-13.0"
    assert f"with NCCL (CUDA 13.0 at {home}/bin/nvcc)" in environment.plan("--nvcc-from-pypi")
    assert not home.exists()
    fake_nvcc(home, "13.0")
    assert "with NCCL" in environment.plan(), "a later installation must not fall back to the CPU build"
    assert "omit either" in environment.refused("--cpu", "--nvcc-from-pypi")
    environment.gpu(nvcc=None, torch_cuda="12.8")
    assert "PyPI has nvcc only for CUDA 13 and newer" in environment.refused("--nvcc-from-pypi")
    assert "--nvcc-from-pypi" not in environment.refused("--gpu")


def test_the_packages_from_pypi_become_a_toolkit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def pip(command: str, option: str, directory: str, requirement: str) -> None:
        assert (command, option, requirement) == (
            "install",
            "--target",
            "cuda-toolkit[nvcc,cccl,cudart]==13.0.*",
        )
        home = Path(directory, "nvidia", "cu13")
        fake_nvcc(home, "13.0")
        (home / "lib").mkdir()
        (home / "lib" / "libcudart.so.13").write_text("the runtime")

    monkeypatch.setattr(wheel, "pip", pip)
    toolkit = cuda_toolkit.pypi_toolkit("13.0", tmp_path)
    wheel.fetch_cuda_toolkit(toolkit)
    assert list(tmp_path.iterdir()) == [toolkit.home]
    assert (toolkit.home / "lib64" / "libcudart.so").read_text() == "the runtime"

    fake_nvcc(tmp_path / "older", "12.8")
    assert toolkit.build_variables(f"{tmp_path}/older/bin") == {
        "HOROVOD_CUDA_HOME": str(toolkit.home),
        "CUDA_HOME": str(toolkit.home),
        "PATH": f"{toolkit.home}/bin:{tmp_path}/older/bin",
    }


def test_unknown_options(environment: Environment) -> None:
    assert "unknown option --what" in environment.refused("--what")
    assert "--mpi: invalid choice: 'lam'" in environment.refused("--mpi", "lam")
    assert "--mpi: expected one argument" in environment.refused("--mpi")
