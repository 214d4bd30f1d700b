"""The package works outside the checkout when it is installed from a wheel or from a git URL.

Each installation gets a new virtual environment. To stay quick, that environment links to the packages of the running
one, except for pushreduce and its optional dependencies, so it behaves like a plain install with Horovod.
"""

from __future__ import annotations

import json
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest
from launch import Finished, run_command
from linked_environment import build_wheel, copy_sources, install, succeed

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Installation:
    """A virtual environment into which pushreduce has been installed from `origin`."""

    prefix: Path
    origin: str

    def run(self, *command: str, cwd: Path) -> Finished:
        """Runs a command in which `{bin}` stands for this environment's program directory."""
        words = [word.format(bin=self.prefix / "bin") for word in command]
        return run_command(words, cwd=cwd, env={"PYTHONPATH": ""})


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with the working tree's files."""
    directory = tmp_path_factory.mktemp("repository")
    copy_sources(directory, ("src", "experiments"))
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    for arguments in (["init"], ["add", "."], ["commit", "--no-verify", "-m", "Test"]):
        succeed(*git, *arguments, cwd=directory)
    return directory


@pytest.fixture(scope="module")
def wheel(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(repository, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def installation(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Installation:
    if request.param == "wheel":
        origin = request.getfixturevalue("wheel").as_uri()
    else:
        origin = "git+" + request.getfixturevalue("repository").as_uri()
    prefix = tmp_path_factory.mktemp("environment")
    install(origin, prefix, with_mpi=True)
    return Installation(prefix, origin)


def test_the_wheel_has_the_package_data_and_no_experiments(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if ".dist-info/" not in name}
    recipes = {
        f"pushreduce/research/recipes/{name}.yaml" for name in ("imagenet", "wmt16-en-de", "language-model")
    }
    assert names >= {"pushreduce/py.typed", "pushreduce/research/simulation/accuracies.csv", *recipes}
    assert {name.split("/")[0] for name in names} == {"pushreduce"}
    assert not [name for name in names if {"experiments", "benchmark", "corpora"} & set(Path(name).parts)]


@pytest.mark.parametrize("installation", ["git"], indirect=True)
def test_the_installed_command_trains_on_two_ranks(installation: Installation, tmp_path: Path) -> None:
    imported = installation.run(
        "{bin}/python", "-c", "import pushreduce; print(pushreduce.__file__)", cwd=tmp_path
    )
    assert Path(imported.output.strip()).resolve().is_relative_to(installation.prefix.resolve())
    assert f"{installation.prefix}/bin/python" in (installation.prefix / "bin" / "pushreduce").read_text()

    command = "mpirun -np 2 {bin}/pushreduce train --model mlp --epochs 1 --run-dir run"
    finished = installation.run(*command.split(), cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    assert json.loads((tmp_path / "run" / "summary.json").read_text())["num_workers"] == 2
    assert (tmp_path / "run" / "curves.png").exists()


@pytest.mark.parametrize("installation", ["wheel"], indirect=True)
def test_the_installed_command_sweeps(installation: Installation, tmp_path: Path) -> None:
    (tmp_path / "cluster.yaml").write_text(
        "num_hosts: 2\nlink_bits_per_second: 1.0e+9\nround_trip_ms: 1\nstep_seconds: 0.1\n"
    )
    (tmp_path / "edges").write_text("0 1\n")
    (tmp_path / "study.yaml").write_text(
        "cluster: cluster.yaml\noptions: --model mlp --epochs 2\n"
        "variants: {SGP: --algorithm sgp --graph edges}\n"
    )
    finished = installation.run("{bin}/pushreduce", "sweep", "study.yaml", cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    results = tmp_path / "runs" / "study"
    assert ",finished," in (results / "results.csv").read_text()
    assert {".md", ".pdf", ".png"} <= {file.suffix for file in results.iterdir()}


@pytest.mark.parametrize("installation", ["git", "wheel"], indirect=True)
def test_a_missing_extra_is_one_line_that_names_the_origin(
    installation: Installation, tmp_path: Path
) -> None:
    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "a.txt").write_text("Some text.\n")
    finished = installation.run("{bin}/pushreduce", "prepare-text", "text", cwd=tmp_path)
    assert finished.exit_code == 2, finished.output
    (line,) = finished.output.strip().splitlines()
    assert f"pip install 'pushreduce[text] @ {installation.origin}" in line
