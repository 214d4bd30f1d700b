"""Tests that every command supports an algorithm that is registered from outside the package (`toy.py`)."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from launch import PUSHREDUCE, ROOT, launched, python, run_command
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

TOY = str(Path(__file__).with_name("toy.py"))
OPTIONS = (
    "--algorithm toy --toy-period 2 --toy-pull 0.5 --model mlp --epochs 2 --dtype float64 --trace".split()
)


def toy(program: str, *arguments: object, cwd: Path, num_ranks: int = 1):
    words = map(str, arguments)
    return run_command(launched(num_ranks, python(TOY, program, *words)), cwd=cwd)


@pytest.fixture(scope="module")
def trained(tmp_path_factory) -> Path:
    """Returns a directory with the runs `real` (two MPI ranks with unequal shards) and `simulated` (three workers)."""
    cwd = tmp_path_factory.mktemp("toy")
    shards = ["--shard-proportions", "1", "3"]
    finished = toy("train", *OPTIONS, *shards, "--run-dir", "real", cwd=cwd, num_ranks=2)
    assert finished.exit_code == 0, finished.output
    finished = toy("simulate", "--num-workers", 3, "--", *OPTIONS, "--run-dir", "simulated", cwd=cwd)
    assert finished.exit_code == 0, finished.output
    return cwd


@pytest.mark.slow
@pytest.mark.parametrize("name", ["real", "simulated"])
def test_it_trains_and_reports_its_quantities(trained: Path, name: str) -> None:
    run = trained / name
    summary = json.loads((run / "summary.json").read_text())
    assert summary["algorithm"] == "toy"
    assert summary["headline"]["value"] > 50
    assert summary["toy_averages"] > 10
    assert summary["toy_steps_mean"] > 1
    assert summary["toy_distance"] > 0
    events = EventAccumulator(str(run / "tensorboard")).Reload()
    assert {"workers/toy averages", "workers/toy distance"} <= set(events.Tags()["scalars"])
    assert "workers/toy steps" in events.Tags()["histograms"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["real", "simulated"])
def test_it_is_replayed(trained: Path, name: str) -> None:
    finished = toy("replay", name, cwd=trained)
    assert finished.exit_code == 0, finished.output
    assert "equal to" in finished.output


@pytest.mark.slow
def test_it_is_compared_even_without_being_registered(trained: Path) -> None:
    for program in ([TOY, "compare"], [str(PUSHREDUCE), "compare"]):
        finished = run_command(python(*program, "real", "simulated"), cwd=trained)
        assert finished.exit_code == 0, finished.output
        assert "toy averages" in finished.output
        assert "toy-period 2" in finished.output


@pytest.mark.slow
def test_it_is_planned(tmp_path: Path) -> None:
    cluster = ROOT / "hostfiles" / "ten_gigabit.yaml"
    finished = toy(
        "plan",
        "--cluster",
        cluster,
        "--model-bytes",
        "1e8",
        "--step-seconds",
        0.2,
        "--max-workers",
        4,
        cwd=tmp_path,
    )
    assert finished.exit_code == 0, finished.output
    assert "Toy" in finished.output


@pytest.mark.slow
def test_its_settings_are_strict_and_in_the_help(tmp_path: Path) -> None:
    assert "--toy-period N" in toy("train", "--help", "toy", cwd=tmp_path).output
    for options, message in (
        (["--toy-period", 0, "--algorithm", "toy"], "--toy-period is 0: it must lie in [1, inf)"),
        (["--toy-period", 2], "--toy-period has an effect only with --algorithm toy"),
        (["--algorithm", "toy", "--toy-pull", 0.5], "--toy-pull below 1 needs local steps"),
        (["--algorithm", "toy", "--tau-max", 2], "--tau-max has an effect only with --algorithm lasgd"),
    ):
        finished = toy("train", *options, cwd=tmp_path)
        assert finished.exit_code == 2
        assert [line for line in finished.error_lines if message in line]


@pytest.mark.slow
def test_it_resumes(trained: Path) -> None:
    more = ["--run-dir", "real", "--resume", "--no-trace", "--epochs", 3]
    finished = toy("train", *more, cwd=trained, num_ranks=2)
    assert finished.exit_code == 0, finished.output
    assert "resumed at epoch 2.0" in finished.output
    assert json.loads((trained / "real" / "summary.json").read_text())["epochs"] == pytest.approx(3, abs=0.1)
