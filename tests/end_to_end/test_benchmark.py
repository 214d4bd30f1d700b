"""Tests that scripts/benchmark and its modules run and report finite results. No test asserts a measured value."""

from __future__ import annotations

import csv
import json
import math
import subprocess
import sys

import pytest

from experiments.harness.checkout import ROOT, activated_environment
from experiments.harness.jobs import python
from experiments.speed.benchmark import workbench
from experiments.speed.benchmark.main import PACKAGE

pytest.importorskip("horovod.torch")
pytestmark = pytest.mark.slow
SCRIPTS = ROOT / "scripts"
STATISTICS = ("median", "ci_low", "ci_high", "min", "max")


def output_of(command):
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=240, env=activated_environment()
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_one_part(tmp_path):
    output = output_of([sys.executable, SCRIPTS / "benchmark", "put", "--pairs", "2", "--output", tmp_path])
    with (tmp_path / "results.csv").open() as file:
        rows = list(csv.DictReader(file))
    assert [(row["figure"], row["model"]) for row in rows] == [
        (figure, model)
        for model in ("1 MB", "100 MB")
        for figure in (
            "message over raw put, rate",
            "the same, with its writing",
            "message, busy over idle receiver",
        )
    ]
    for row in rows:
        assert row["n"] == "2"
        assert row["figure"] in output
        assert all(math.isfinite(float(row[name])) for name in STATISTICS)


@pytest.mark.parametrize(
    ("piece", "num_ranks", "num_figures"),
    [("loop", 1, 2), ("allreduce", 2, 4), ("memory", 2, 1), ("overhead", 2, 3), ("checks", 2, 1)],
)
def test_piece(tmp_path, piece, num_ranks, num_figures):
    workbench.write_data(tmp_path)
    counts = ["--pairs=2", "--steps=1", "--warm-up=1", "--algorithm=allreduce", f"--directory={tmp_path}"]
    if piece == "checks":
        counts += ["--model=resnet18", "--batch-size=2"]
    words = ["-m", f"{PACKAGE}.{piece}", *counts]
    # A fork would inherit the peak of the server's memory.
    program = [sys.executable, *words] if piece == "memory" else python(*words)
    output = output_of(program if num_ranks == 1 else ["mpirun", "-np", str(num_ranks), *program])
    figures = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    assert len(figures) == num_figures
    for figure in figures:
        if piece == "memory":
            assert len(figure["peaks_by_rank"]) == num_ranks
            assert all(
                peak > figure["model_bytes"] for rank in figure["peaks_by_rank"] for peak in rank.values()
            )
        else:
            assert all(math.isfinite(figure[name]) for name in STATISTICS)
