"""Every name, script, flag and output key of an earlier release is still offered."""

from __future__ import annotations

import csv
import json
import shutil
from pathlib import Path

import pytest
from launch import ROOT, TRAIN, launched, python, run_command
from output_keys import output_keys
from slow_cases import slow_except
from stopped_jobs import SMALL
from stored import RELEASE_NAMES, RELEASES, interface_of

from experiments.harness import experiment
from pushreduce.simulation.plan_view import CSV_FIELDS
from pushreduce.training.settings import command_line

every_release = pytest.mark.parametrize("release", RELEASE_NAMES)


@pytest.mark.slow
def test_only_documented_names_are_recorded() -> None:
    from public_names import documented_names

    names = {line.partition("(")[0] for line in documented_names(ROOT)}
    assert {
        "pushreduce:DistributedOptimizer.hosts",
        "pushreduce:SharedBatchSampler",
        "pushreduce:Sum",
    } <= names
    assert any(name.endswith(":WeightAveraging") for name in names)
    assert "pushreduce:DistributedOptimizer.state_keeper" not in names
    assert not [name for name in names if name.startswith("pushreduce.engine")]


def test_documented_options_are_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)  # Some commands name settings files of the repository.
    for options in sorted(
        {each for name in RELEASE_NAMES for each in interface_of(name)["documented_options"]}
    ):
        if "mine.py" not in options:  # It would stay registered, so the next test gives it a process.
            command_line.parse(options.split())


@pytest.mark.slow
@pytest.mark.parametrize("plugin", sorted(RELEASES.glob("*/bmuf.py")), ids=lambda path: path.parent.name)
def test_the_documented_algorithm_in_a_file_trains(plugin: Path, tmp_path: Path) -> None:
    shutil.copy(plugin, tmp_path / "mine.py")
    documented = interface_of(plugin.parent.name)["documented_options"]
    (options,) = (each for each in documented if "mine.py" in each)
    program = python(str(TRAIN), *SMALL.split(), *options.split())
    finished = run_command(launched(2, program), cwd=tmp_path, env={"PYTHONPATH": str(ROOT / "src")})
    assert finished.exit_code == 0, finished.output
    assert (tmp_path / "runs" / "mine" / "model.pt").exists()


@pytest.mark.parametrize("run", ["lasgd", "sgp"])
def test_a_new_run_writes_all_earlier_output_keys(run: str, simulate, tmp_path: Path) -> None:
    assert simulate(*interface_of("fa42fe1")["runs"][run].split(), "--run-dir", tmp_path) == 0
    written = output_keys(tmp_path)
    for release in RELEASE_NAMES:
        for output, keys in interface_of(release)["output_keys"][run].items():
            assert not set(keys) - set(written[output]), f"{output} of {release}"
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["images_per_second"] == summary["samples_per_second"] > 0


@pytest.mark.parametrize("release", slow_except(RELEASE_NAMES, RELEASE_NAMES[0], RELEASE_NAMES[-1]))
def test_tables_have_all_earlier_columns(release: str, runs_of, tmp_path: Path) -> None:
    """The experiment's results are made from a run that the release has stored."""
    columns = interface_of(release)["table_columns"]
    assert set(columns["plan.csv"]) <= set(CSV_FIELDS)
    run = experiment.Run(tmp_path, "", "lasgd", 0)
    shutil.copytree(runs_of(release) / "lasgd", run.path)
    shutil.copy(run.path / "settings.yaml", tmp_path)
    experiment.write_results(tmp_path, [run], None)
    (row,) = csv.DictReader((tmp_path / "results.csv").read_text().splitlines())
    commit = json.loads((run.path / "summary.json").read_text())["commit"]
    empty = [name for name in columns["results.csv"] if not row.get(name)]
    assert empty == (["group"] if commit else ["group", "commit"])


def test_every_recorded_release_is_listed() -> None:
    assert sorted(RELEASE_NAMES) == sorted(path.name for path in RELEASES.iterdir())


@every_release
def test_the_stored_files_are_small(release: str) -> None:
    assert sum(path.stat().st_size for path in (RELEASES / release).rglob("*.*")) < 1_000_000
