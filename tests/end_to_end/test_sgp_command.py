"""Tests SGP from the command line: both launchers, overlap, warm-up, bfloat16 messages, resuming and divergence."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
from launch import Finished, run
from run_files import last_evaluation, losses, steps

NUM_RANKS = 4
COMMON = "--algorithm sgp --epochs 3 --evaluate-every-epochs 3 --run-dir run".split()
RUNS = {
    "overlap-bfloat16": ("horovodrun", "--tau 1 --compression bfloat16"),
    "hybrid": ("mpirun", "--allreduce-warmup-steps 9 --graph bipartite-exponential"),
}
TAU = {"overlap-bfloat16": 1, "hybrid": 0}

Trained = tuple[Path, Finished]


@pytest.fixture(scope="module")
def train_once(tmp_path_factory) -> Callable[[str], Trained]:
    """Returns a function that trains a named entry of RUNS on first use and caches the result."""

    @cache
    def train(name: str) -> Trained:
        launcher, arguments = RUNS[name]
        cwd = tmp_path_factory.mktemp(name)
        finished = run(NUM_RANKS, [*COMMON, "--model", "mlp", *arguments.split()], cwd=cwd, launcher=launcher)
        assert finished.exit_code == 0, finished.output
        return cwd / "run", finished

    return train


@pytest.mark.slow
@pytest.mark.parametrize("name", list(RUNS))
def test_it_trains_and_counts(train_once, name):
    """Every sample is counted once, and every message is applied with a staleness of at most tau rounds."""
    directory, _ = train_once(name)
    values = list(losses(directory).values())
    assert sum(values[-5:]) < 0.8 * sum(values[:5])
    summary = json.loads((directory / "summary.json").read_text())
    assert summary["algorithm"] == "sgp"
    assert summary["samples"] == sum(r["num_samples"] for i in range(NUM_RANKS) for r in steps(directory, i))
    staleness = last_evaluation(directory)["shown"]["staleness"]
    assert max(staleness) <= TAU[name]
    # Every rank sends and receives one message per round, and all ranks end in the same round.
    num_rounds, rest = divmod(sum(staleness.values()), NUM_RANKS)
    assert rest == 0
    assert num_rounds >= max(summary["steps_per_rank"]) - 9


@pytest.mark.slow
def test_evaluating_the_model_file_gives_the_summary_s_top1(train_once, tmp_path):
    directory, _ = train_once("overlap-bfloat16")
    finished = run(1, ["--model", "mlp", "--evaluate", str(directory / "model.pt")], cwd=tmp_path)
    assert finished.exit_code == 0, finished.output
    summary = json.loads((directory / "summary.json").read_text())
    assert re.findall(r"top-1 ([\d.]+) %", finished.output) == [f"{summary['top1_percent']:.2f}"]


@pytest.mark.slow
def test_one_rank_without_a_launcher_resumes_from_the_consensus_of_four(train_once):
    directory, _ = train_once("hybrid")
    before = losses(directory)
    finished = run(1, ["--run-dir", "run", "--resume", "--epochs", "4"], cwd=directory.parent)
    assert finished.exit_code == 0, finished.output
    assert "consensus model" in finished.output
    after = losses(directory)
    assert {step: after[step] for step in before} == before
    assert after[max(before) + 1] < before[1], "the consensus model, not a new one"


@pytest.mark.slow
@pytest.mark.parametrize(("compression", "words"), [("full", "rank"), ("float16", "do not fit float16")])
def test_a_diverging_run_ends_with_one_line_that_names_the_rank(compression, words, tmp_path):
    finished = run(2, [*COMMON, "--base-lr", "1e6", "--compression", compression], cwd=tmp_path)
    assert finished.exit_code == 2, finished.output
    assert "Traceback" not in finished.output
    # Both ranks may report the error, because neither knows whether the other does.
    assert 1 <= len(finished.error_lines) <= 2, finished.output
    for line in finished.error_lines:
        assert re.match(r"error: rank [01]: ", line)
        assert "lower --base-lr" in line
    assert any(words in line for line in finished.error_lines)
