"""The packages: bounds in pyproject.toml for everybody, pins within them in requirements.txt."""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import yaml
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[3]
NEEDED_TO_BUILD = {"torch", "setuptools", "wheel", "packaging", "cffi", "psutil", "pyyaml", "cloudpickle"}
PACKAGE_OF_MODULE = {"sklearn": "scikit-learn", "yaml": "pyyaml", "typing_extensions": "typing-extensions"}
FROM_ELSEWHERE = {"horovod", "torchvision", "PIL", "lightning", "transformers", "accelerate"}
"""Built here; the environment's own, needed by some data sets only; with matplotlib; trainers that users bring."""


def pinned() -> dict[str, str]:
    lines = [line.split("#")[0].strip() for line in (ROOT / "requirements.txt").read_text().splitlines()]
    packages = {}
    for line in filter(None, lines):
        match = re.fullmatch(r"([A-Za-z0-9_.-]+)==([0-9][0-9A-Za-z.]*)", line)
        assert match, f"{line!r} is not one package at one version"
        packages[match[1].lower()] = match[2]
    return packages


def bounds() -> dict[str, Requirement]:
    (table,) = re.findall(r"^dependencies = (\[.*?^\])", (ROOT / "pyproject.toml").read_text(), re.M | re.S)
    requirements = [Requirement(text) for text in ast.literal_eval(table)]
    return {requirement.name: requirement for requirement in requirements}


def test_requirements_are_pinned_without_horovod_and_mpi() -> None:
    packages = pinned()
    assert packages.keys() >= NEEDED_TO_BUILD
    assert not {"horovod", "mpich", "openmpi"} & packages.keys()
    assert int(packages["setuptools"].split(".")[0]) < 80, "Horovod's setup.py is built with it"


def test_every_pin_is_within_bounds_that_are_open_within_a_major_version() -> None:
    for name, requirement in bounds().items():
        assert requirement.specifier.contains(pinned()[name]), requirement
        assert sorted(part.operator for part in requirement.specifier) == ["<", ">="], requirement


def test_what_the_package_imports_is_what_it_depends_on() -> None:
    imported = set()
    for path in (ROOT / "src" / "pushreduce").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                imported |= {alias.name.split(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.level == 0:
                assert node.module is not None
                imported.add(node.module.split(".")[0])
    foreign = imported - set(sys.stdlib_module_names) - FROM_ELSEWHERE - {"pushreduce"}
    assert {PACKAGE_OF_MODULE.get(name, name) for name in foreign} == bounds().keys()


def test_wheel_and_source_hold_the_package_only(tmp_path: Path) -> None:
    shutil.copytree(
        ROOT,
        tmp_path / "checkout",
        ignore=shutil.ignore_patterns(".*", "runs", "data", "build", "*.egg-info", "__pycache__"),
    )
    build = "from setuptools import build_meta as b; b.build_sdist('out'); b.build_wheel('out')"
    subprocess.run(
        [sys.executable, "-c", build], cwd=tmp_path / "checkout", check=True, timeout=120, capture_output=True
    )
    (wheel,) = (tmp_path / "checkout" / "out").glob("*.whl")
    (source,) = (tmp_path / "checkout" / "out").glob("*.tar.gz")
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    files = [path for ending in ("py", "csv") for path in (ROOT / "src/pushreduce").rglob(f"*.{ending}")]
    expected = {str(path.relative_to(ROOT / "src")) for path in files}
    assert {name for name in names if ".dist-info/" not in name} == expected
    with tarfile.open(source) as archive:
        paths = [member.name.partition("/")[2] for member in archive.getmembers() if member.isfile()]
    beside = {"LICENSE", "PKG-INFO", "README.md", "pyproject.toml", "setup.cfg"}
    assert {path for path in paths if ".egg-info/" not in path} == beside | {
        f"src/{name}" for name in expected
    }


def test_environment_yml_installs_requirements_txt() -> None:
    text = (ROOT / "environment.yml").read_text()
    environment = yaml.safe_load(text)
    from_conda = [entry for entry in environment["dependencies"] if isinstance(entry, str)]
    from_pip = [entry for entry in environment["dependencies"] if isinstance(entry, dict)]
    assert from_pip == [{"pip": ["-r requirements.txt"]}]
    names = {re.split(r"[<>=]", entry)[0] for entry in from_conda}
    assert {"python", "pip", "mpich", "compilers", "cmake"} <= names
    assert not names & pinned().keys(), "a package has its version in one place"
    assert "conda-forge" in environment["channels"]
    assert "scripts/install_horovod.sh" in text


def test_both_take_the_python_that_the_package_takes() -> None:
    (of_package,) = re.findall(
        r'^requires-python = "(.*)"$', (ROOT / "pyproject.toml").read_text(), re.MULTILINE
    )
    environment = yaml.safe_load((ROOT / "environment.yml").read_text())
    (python,) = [entry for entry in environment["dependencies"] if str(entry).startswith("python>")]
    assert python.startswith("python" + of_package)
