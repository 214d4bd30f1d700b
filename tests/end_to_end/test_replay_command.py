"""Replays real runs that were recorded with --trace against the independent oracle, using `pushreduce replay`.

`tests/unit/simulation/test_replay.py` replays the other algorithms on a simulated cluster, and
`tests/parallel/test_every_algorithm.py` checks that they also match their oracles on real ranks.
"""

from __future__ import annotations

import json
import shutil
from functools import cache
from pathlib import Path

import pytest
import torch
from launch import PUSHREDUCE, python, run, run_command
from slow_cases import slow, slow_except

COMMON = ["--epochs", "1", "--evaluate-every-epochs", "1", "--trace", "--run-dir", "run"]
RUNS = {  # Each run has a number of ranks and its options.
    "allreduce": (
        2,
        "--algorithm allreduce --optimizer adam --base-lr 0.01 --max-grad-norm 1 --no-decay-norms-and-biases "
        "--epochs 0.5",
    ),
    "lasgd": (
        2,
        "--algorithm lasgd --tau-max 5 --elastic-alpha 0.5 --elastic-beta 0.5 --label-smoothing 0.1 --model mlp",
    ),
    "sgp": (
        2,
        "--algorithm sgp --tau 1 --allreduce-warmup-steps 3 --no-decay-norms-and-biases "
        "--mixup-alpha 0.2 --cutmix-alpha 1 --model mlp",
    ),
    "one worker, float32": (1, "--algorithm allreduce --warmup-epochs 0.5 --model mlp"),
    "hosts as workers": (2, "--algorithm lasgd --worker host --model mlp"),
    "mass kept back": (3, "--algorithm sgp --tau 1 --biased --slot-patience-seconds 0 --model mlp"),
}


def replay(run_dir):
    return run_command(python(str(PUSHREDUCE), "replay", str(run_dir)), cwd=run_dir.parent)


@pytest.fixture(scope="module")
def trace(tmp_path_factory):
    """Returns a function that makes the named run of `RUNS` on first use and returns its directory."""

    @cache
    def make(name: str) -> Path:
        num_ranks, options = RUNS[name]
        cwd = tmp_path_factory.mktemp("run")
        if num_ranks > 1:  # The shards have unequal sizes.
            options += f" --dtype float64 --shard-proportions {' '.join(map(str, range(1, num_ranks + 1)))}"
        finished = run(num_ranks, [*COMMON, *options.split()], cwd=cwd)
        assert finished.exit_code == 0, finished.output
        return cwd / "run"

    return make


@pytest.mark.parametrize("name", slow_except(RUNS, "sgp"))
def test_the_oracle_reaches_the_parameters_of_the_run(trace, name):
    finished = replay(trace(name))
    assert finished.exit_code == 0, finished.output
    assert "equal to" in finished.output


def change_final(run_dir) -> None:
    path = run_dir / "trace.final.rank0.pt"
    vector = torch.load(path, weights_only=True)
    vector[0] += 0.01 * vector.abs().max()
    torch.save(vector, path)


def change_a_learning_rate(run_dir) -> None:
    for path in run_dir.glob("trace.rank*.jsonl"):
        events = [json.loads(line) for line in path.read_text().splitlines()]
        for event in events[len(events) // 2 : len(events) // 2 + 8]:
            if "learning_rate" in event:
                event["learning_rate"] *= 3.0
        path.write_text("".join(json.dumps(event) + "\n" for event in events))


@pytest.mark.parametrize("tamper", [slow(change_final), change_a_learning_rate])
@pytest.mark.parametrize("name", [slow("lasgd"), "sgp"])
def test_a_modified_trace_is_detected(trace, name, tamper, tmp_path):
    shutil.copytree(trace(name), tmp_path / "run")
    tamper(tmp_path / "run")
    finished = replay(tmp_path / "run")
    assert finished.exit_code == 1, finished.output
    assert "DIFFERENT" in finished.output
