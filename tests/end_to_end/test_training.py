"""Trains from the command line on one, two and four ranks with each launcher, and checks the run directory."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
import torch
from launch import Finished, run
from run_files import checkpoints, last_evaluation, losses, model, steps
from slow_cases import slow_except
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pushreduce.research.training.settings.run import load, run_settings

SUMMARY_FIELDS = [
    "algorithm",
    "num_ranks",
    "num_workers",
    "top1_percent",
    "iteration_ms_median",
    "compute_ms_median",
    "blocked_ms_median",
    "samples_per_second",
    "consensus_distance",
    "consensus_distance_updates",
    "wall_seconds",
]
NUM_TRAIN, NUM_VALIDATION = 1433, 364

COMMON = [
    "--model",
    "mlp",
    # Without a pause, one worker of LASGD could take all steps while another waits for a core.
    "--emulated-step-seconds",
    "0.02",
    "--epochs",
    "4",
    "--base-lr",
    "0.4",
    "--evaluate-every-epochs",
    "2",
    "--checkpoint-every-epochs",
    "2",
]
RUNS = {
    "alone-lasgd": (1, "mpirun", ["--algorithm", "lasgd"]),
    "two-allreduce": (2, "mpirun", ["--algorithm", "allreduce"]),
    # With five stale steps, training diverges at the common learning rate.
    "four-lasgd": (4, "mpirun", ["--algorithm", "lasgd", "--tau-max", "5", "--base-lr", "0.1"]),
    "horovodrun-two-lasgd": (2, "horovodrun", ["--algorithm", "lasgd"]),
}


Trained = tuple[Path, int, Finished]
"""A run's directory, its number of ranks and its output."""


@pytest.fixture(scope="module")
def train_once(tmp_path_factory) -> Callable[[str], Trained]:
    """Returns a function that trains the named entry of RUNS on first use and caches the result."""

    @cache
    def train(name: str) -> Trained:
        num_ranks, launcher, arguments = RUNS[name]
        cwd = tmp_path_factory.mktemp(name)
        arguments = [*COMMON, *arguments, "--run-dir", "run"]
        finished = run(num_ranks, arguments, cwd=cwd, launcher=launcher, is_cold=name == "two-allreduce")
        assert finished.exit_code == 0, finished.output
        return cwd / "run", num_ranks, finished

    return train


@pytest.fixture(params=slow_except(RUNS, "horovodrun-two-lasgd"))
def trained(request, train_once) -> Trained:
    return train_once(request.param)


def test_run_directory_holds_exactly_the_documented_files(trained):
    directory, num_ranks, _ = trained
    expected = {
        "settings.yaml",
        "environment.json",
        "log.txt",
        "tensorboard",
        "checkpoints",
        "model.pt",
        ".lock",
    }
    expected |= {"summary.json", "curves.png"} | {f"metrics.rank{rank}.jsonl" for rank in range(num_ranks)}
    assert {path.name for path in directory.iterdir()} == expected
    assert (directory / "curves.png").read_bytes().startswith(b"\x89PNG")


def test_saved_settings_are_those_of_the_run_resolved(trained):
    directory, num_ranks, _ = trained
    settings = load(directory / "settings.yaml")
    assert settings.training.epochs == 4
    assert settings.optimizer.base_lr == (0.1 if num_ranks == 4 else 0.4)
    assert settings.data.batch_size_per_rank == 32
    assert (settings.run_dir, settings.resume) == (None, False)


def test_environment_names_every_rank(trained):
    directory, num_ranks, _ = trained
    environment = json.loads((directory / "environment.json").read_text())
    assert environment["num_ranks"] == num_ranks
    assert sorted(rank for host in environment["hosts"] for rank in host["ranks"]) == list(range(num_ranks))
    assert environment["mpi_library"]
    assert environment["horovod"] == "0.28.1"


def test_ranks_records_agree_with_each_other_and_with_the_end(trained):
    """The ranks' own sample counts add up to the global count, which matches the number of epochs.

    LASGD's ranks stop according to their own estimates, so a few samples may be missing at the end.
    """
    directory, num_ranks, _ = trained
    by_rank = [steps(directory, rank) for rank in range(num_ranks)]
    for records in by_rank:
        assert [record["step"] for record in records] == list(range(1, len(records) + 1))
    samples = sum(record["num_samples"] for records in by_rank for record in records)
    assert last_evaluation(directory)["samples"] == samples
    assert samples > 3.9 * NUM_TRAIN
    summary = json.loads((directory / "summary.json").read_text())
    assert summary["samples"] == samples
    assert summary["steps_per_rank"] == [len(records) for records in by_rank]


def test_summary_has_the_numbers_that_runs_are_compared_by(trained):
    directory, num_ranks, finished = trained
    summary = json.loads((directory / "summary.json").read_text())
    assert all(summary[name] is not None for name in SUMMARY_FIELDS)
    assert summary["num_ranks"] == summary["num_workers"] == num_ranks
    assert summary["top1_percent"] == last_evaluation(directory)["top1_percent"]
    assert f"{summary['top1_percent']:.2f} %" in finished.output
    assert summary["top1_percent"] * NUM_VALIDATION / 100 == pytest.approx(
        round(summary["top1_percent"] * NUM_VALIDATION / 100)
    )


def test_no_library_complains_at_the_start_or_the_end(trained):
    *_, finished = trained
    assert not re.findall(r".*(?:leaked|UCX +(?:WARN|ERROR)|Warning|WARNING|Exception).*", finished.output)


def test_it_learns(trained):
    directory, _, _ = trained
    values = list(losses(directory).values())
    assert sum(values[-5:]) < 0.8 * sum(values[:5])


def test_tensorboard_shows_the_run(trained):
    directory, num_ranks, _ = trained
    events = EventAccumulator(str(directory / "tensorboard")).Reload()
    scalars = events.Tags()["scalars"]
    summary = json.loads((directory / "summary.json").read_text())
    shown = {tag: [event.value for event in events.Scalars(tag)] for tag in scalars}
    assert any(values[-1] == pytest.approx(summary["top1_percent"]) for values in shown.values())
    assert sum("rank" in tag for tag in scalars) >= num_ranks
    assert events.Tags()["images"]
    assert (directory / "log.txt").read_text().count("top-1") >= 2


def test_model_is_a_plain_state_dict_with_its_own_memory(trained):
    """model.pt is no larger than its tensors, because they are not views of the flat training buffer."""
    directory, _, _ = trained
    weights = model(directory)
    assert all(type(value) is torch.Tensor and value.device.type == "cpu" for value in weights.values())
    assert all(value.untyped_storage().nbytes() == value.nbytes for value in weights.values())
    consensus = torch.load(checkpoints(directory)[-1] / "consensus.pt", weights_only=True)
    assert weights.keys() == consensus.keys()
    assert all(torch.equal(weights[name], consensus[name]) for name in weights)


def test_checkpoints_were_made_at_their_epochs(trained):
    directory, num_ranks, _ = trained
    assert len(checkpoints(directory)) == 2
    for checkpoint in checkpoints(directory):
        stems = {"consensus", *(f"rank{rank}" for rank in range(num_ranks))}
        expected = {"manifest.json"} | {f"{stem}.{ending}" for stem in stems for ending in ("pt", "json")}
        assert {path.name for path in checkpoint.iterdir()} == expected


@pytest.mark.slow
@pytest.mark.parametrize(("name", "num_ranks"), [("two-allreduce", 1), ("horovodrun-two-lasgd", 2)])
def test_evaluating_the_model_file_gives_the_summary_s_top1(train_once, name, num_ranks, tmp_path):
    directory, _, _ = train_once(name)
    as_of_three_ranks = ["--shard-proportions", "1", "2", "1"]
    options = ["--model", "mlp", "--evaluate", str(directory / "model.pt"), *as_of_three_ranks]
    finished = run(num_ranks, options, cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    summary = json.loads((directory / "summary.json").read_text())
    assert re.findall(r"top-1 ([\d.]+) %", finished.output) == [f"{summary['top1_percent']:.2f}"]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_saved_settings_start_the_same_run_again(train_once, tmp_path):
    """A single rank is deterministic, so the same settings give a bitwise equal model."""
    directory, _, _ = train_once("alone-lasgd")
    finished = run(1, ["--settings", str(directory / "settings.yaml"), "--run-dir", "again"], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    first, again = model(directory), model(tmp_path / "again")
    assert all(torch.equal(first[name], again[name]) for name in first)
    assert load(tmp_path / "again" / "settings.yaml") == load(directory / "settings.yaml")


VARIANTS = {
    "dirichlet-tau0-accumulated": (
        2,
        # At the common learning rate, the workers may drift too far apart to learn while one of them gets no CPU time.
        "--shards dirichlet --tau-max 0 --accumulation-steps 2 --batch-size-per-rank 8 --base-lr 0.15",
    ),
    "proportions-elastic-clipped": (
        2,
        "--shard-proportions 1 4 --elastic-alpha 0.5 --elastic-beta 0.7 --max-grad-norm 1",
    ),
    "allreduce-proportions-float64-accumulated": (
        3,
        "--algorithm allreduce --shard-proportions 1 2 3 --dtype float64 --accumulation-steps 2 "
        "--batch-size-per-rank 8 --epochs 2",
    ),
    "bfloat16-step": (2, "--dtype bfloat16 --schedule step --epochs 2 --decay-epochs 1 --warmup-epochs 0.5"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", list(VARIANTS))
def test_other_combinations_of_settings_train(name, tmp_path):
    num_ranks, arguments = VARIANTS[name]
    argv = [*COMMON, *arguments.split(), "--run-dir", "run"]
    finished = run(num_ranks, argv, cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    directory = tmp_path / "run"
    values = list(losses(directory).values())
    assert sum(values[-5:]) < 0.9 * sum(values[:5])
    dtype = load(directory / "settings.yaml").training.dtype
    assert {str(value.dtype) for value in model(directory).values()} == {f"torch.{dtype}"}
    assert load(directory / "settings.yaml") != run_settings()
