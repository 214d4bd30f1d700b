"""scripts/install_horovod.sh in environments of others: what it finds, would build, and refuses in one line.

Nothing is built and nothing installed: the environments have a torch that knows its version only, and the MPI is a
shell script.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

import pytest
from bare_machine import MPICH, ROOT, Machine

pytestmark = pytest.mark.slow  # each makes an environment; and who tests has just been through the script


class Environment(Machine):
    """A machine with MPICH and an activated environment that has torch and pip."""

    def __init__(self, directory: Path, torch: str = "2.14.1+cpu") -> None:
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
        """As if Horovod were installed, built for `key`; None: by someone else."""
        self.module("horovod")
        information = self.site_packages / "horovod-0.28.1.dist-info"
        information.mkdir(exist_ok=True)
        (information / "METADATA").write_text("Metadata-Version: 2.1\nName: horovod\nVersion: 0.28.1\n")
        if key is not None:
            (self.site_packages / "horovod" / "built_for.py").write_text(f'KEY = """{key}"""\n')

    @property
    def path(self) -> str:
        return f"{self.prefix}/bin{os.pathsep}{self.programs}"

    def refused(self, *options: str) -> str:
        before = sorted(self.prefix.rglob("*.py"))
        line = self.refusal("install_horovod.sh", *options, PATH=self.path)
        assert sorted(self.prefix.rglob("*.py")) == before
        return line

    def plan(self, *options: str) -> str:
        """What it says that it would do."""
        result = self.run("install_horovod.sh", "--dry-run", *options, PATH=self.path)
        assert (result.returncode, result.stderr) == (0, "")
        return result.stdout

    def wheel_dir(self) -> Path:
        found = re.search(r"is to be built .* and kept in (.*)$", self.plan(), re.MULTILINE)
        assert found
        return Path(found[1])


@pytest.fixture
def environment(tmp_path: Path) -> Environment:
    return Environment(tmp_path)


@pytest.fixture(scope="module")
def target() -> ModuleType:
    """scripts/horovod_target.py."""
    path = ROOT / "scripts" / "horovod_target.py"
    spec = spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    sys.path.insert(0, str(path.parent))  # as for whatever is in the folder of a script that runs
    try:
        spec.loader.exec_module(module)
    finally:
        sys.path.remove(str(path.parent))
    return module


# --- what it finds ------------------------------------------------------------------------------------------


def test_it_says_what_it_found_and_would_do(environment: Environment) -> None:
    said = environment.plan()
    assert f"of {environment.prefix}, torch 2.14.1+cpu (C++20)" in said
    assert f"mpich 4.2.0 of {environment.programs}/mpicxx, without NCCL" in said
    assert "is to be built" in said
    assert environment.wheel_dir().parent == environment.cache / "pushreduce"


def test_a_kept_wheel_is_taken_by_the_torch_that_it_was_built_for_only(environment: Environment) -> None:
    wheel = environment.wheel_dir()
    wheel.mkdir()
    (wheel / "key.txt").touch()
    assert f"is kept from an earlier build: {wheel}" in environment.plan()
    environment.torch("2.13.0+cpu")
    assert "torch 2.13.0+cpu (C++17)" in environment.plan()
    assert environment.wheel_dir() != wheel


def test_a_horovod_built_for_this_is_not_installed_again(
    environment: Environment, target: ModuleType
) -> None:
    key = target.wheel_key(
        torch="2.14.1+cpu",
        mpi="mpich 4.2.0",
        rpath=str(environment.directory / "mpi"),
        python=f"{sys.implementation.cache_tag} linux-{os.uname().machine}",
        operations="cpu",
        edits=(environment.checkout / "scripts/horovod_edits.py").read_bytes(),
    )
    environment.horovod(key)
    assert "Horovod 0.28.1 is installed" in environment.plan()
    environment.torch("2.13.0+cpu")
    refusal = environment.refused()
    assert "built for something else (torch 2.14.1+cpu)" in refusal
    assert "--replace puts one for torch 2.13.0+cpu in its place" in refusal
    assert "is to be built" in environment.plan("--replace")


def test_a_horovod_of_someone_else_stays(environment: Environment) -> None:
    environment.horovod(None)
    refusal = environment.refused()
    assert "Horovod 0.28.1 is there, not built by this script" in refusal
    assert "check_environment.py tells whether it serves" in refusal
    assert "is to be built" in environment.plan("--replace")


def test_an_mpi_from_pypi_is_named(environment: Environment) -> None:
    assert f"from PyPI goes into {environment.prefix}" in environment.plan("--mpi", "mpich")


def test_the_wheel_depends_on_every_part(target: ModuleType) -> None:
    names = ("torch", "mpi", "rpath", "python", "operations")
    parts: dict[str, str | bytes] = {**dict.fromkeys(names, "a"), "edits": b"a"}
    keys = {target.wheel_key(**{**parts, name: b"b" if name == "edits" else "b"}) for name in parts}
    assert len(keys | {target.wheel_key(**parts)}) == len(parts) + 1


def test_a_library_of_the_environment_is_found_relative_to_horovod(target: ModuleType) -> None:
    rpath = target.find_rpath("/e/lib", "/e", "/e/lib/python3.11/site-packages")
    assert rpath == "$ORIGIN/../../../.."
    assert target.find_rpath("/usr/lib/x", "/e", "/e/lib/python3.11/site-packages") == "/usr/lib/x"


def test_a_library_that_is_a_text_for_the_linker_is_passed_over(target: ModuleType, tmp_path: Path) -> None:
    (tmp_path / "libmpi.so").write_text("INPUT(libmpi.so.12)")
    (tmp_path / "libmpi.so.12").write_bytes(b"\x7fELF")
    assert target.find_mpi_library(f"c++ -I/x -L{tmp_path} -lmpi", "libmpi.so") == str(
        tmp_path / "libmpi.so.12"
    )
    with pytest.raises(ValueError, match="cannot find the library that mpicxx links with"):
        target.find_mpi_library("c++ -lmpi", str(tmp_path / "none" / "libmpi.so"))


@pytest.mark.parametrize("version", ["2.13.0+cpu", "2.14.1+cu130", "2.20.0a0+git123"])
def test_torch_within_the_bounds(target: ModuleType, version: str) -> None:
    assert target.unfit_torch(version, "torch>=2.13,<3") == ""


# --- where it refuses ---------------------------------------------------------------------------------------


def test_no_environment(environment: Environment) -> None:
    line = environment.refusal("install_horovod.sh")
    assert "no environment is active" in line
    assert "source ENV/bin/activate" in line
    environment.without("python")
    assert "no environment is active: there is no python on PATH" in environment.refusal("install_horovod.sh")


@pytest.mark.parametrize(("version", "what"), [("2.12.1", "old"), ("1.13.1+cu117", "old"), ("3.0.0", "new")])
def test_torch_out_of_bounds(environment: Environment, version: str, what: str) -> None:
    environment.torch(version)
    assert f"torch {version} is too {what} (needed: 2.13 or newer, below 3)" in environment.refused()


def test_no_torch_or_a_broken_one(environment: Environment) -> None:
    environment.module("torch", "raise ImportError('libtorch.so:\\n no such file')")
    assert "torch cannot be imported: libtorch.so: no such file; install it anew" in environment.refused()
    (environment.site_packages / "torch" / "__init__.py").unlink()
    (environment.site_packages / "torch").rmdir()
    assert f"the environment {environment.prefix} has no torch" in environment.refused()


def test_no_pip(environment: Environment) -> None:
    (environment.site_packages / "pip" / "__init__.py").unlink()
    (environment.site_packages / "pip").rmdir()
    assert "has no pip; run: python -m ensurepip" in environment.refused()


def test_no_compiler_or_an_old_one(environment: Environment) -> None:
    environment.replace("c++", 'case "$*" in *std=c++20*) exit 1;; esac')
    assert "does not do C++20" in environment.refused()
    environment.torch("2.13.0")
    assert "is to be built" in environment.plan()
    environment.without("c++")
    assert "no C++ compiler (c++) on PATH" in environment.refused()


def test_half_an_mpi_or_none(environment: Environment) -> None:
    environment.without("mpirun")
    assert "mpicxx is on PATH, but no mpirun" in environment.refused()
    environment.without("mpicxx")
    line = environment.refused()
    assert "no MPI on PATH, neither mpicxx nor mpirun" in line
    assert "--mpi mpich" in line
    environment.replace("mpirun", MPICH)
    assert "mpirun is on PATH, but no mpicxx" in environment.refused()


def test_an_mpi_that_is_not_supported(environment: Environment) -> None:
    environment.replace("mpirun", "echo 'mpirun (Open MPI) 3.1.6'")
    assert "is too old (openmpi 3.1.6; needed: Open MPI 4.1 or MPICH 4)" in environment.refused()
    environment.replace("mpirun", "echo SomeMPI 7")
    assert "is neither Open MPI's nor MPICH's" in environment.refused()


def test_a_second_mpi_beside_the_environments_own(environment: Environment) -> None:
    (environment.prefix / "bin" / "mpirun").touch()
    assert f"{environment.prefix} has an MPI already" in environment.refused("--mpi", "openmpi")


def test_gpu_without_cuda_or_without_gpu(environment: Environment) -> None:
    assert "torch 2.14.1+cpu is built without CUDA" in environment.refused("--gpu")
    environment.torch("2.14.1+cu130", cuda="13.0")
    assert "nvidia-smi does not list a GPU" in environment.refused("--gpu")
    assert "without NCCL" in environment.plan()


def test_options_that_there_are_not(environment: Environment) -> None:
    assert "unknown option --what" in environment.refused("--what")
    assert "--mpi lam is not one of mpich, openmpi" in environment.refused("--mpi", "lam")
    assert "--mpi without a value" in environment.refused("--mpi")
