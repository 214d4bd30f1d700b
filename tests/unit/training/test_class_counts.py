"""A run with non-IID shards shows how many samples of each class its workers hold."""

from __future__ import annotations

import csv
import json
from collections import Counter

import numpy as np
import pytest
from simulate_script import run_script
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pushreduce.research.training.class_counts import ClassCounts
from pushreduce.workloads import build_workload
from pushreduce.workloads.partition import compute_shard_sizes, count_classes, partition_dirichlet
from pushreduce.workloads.settings import DataSettings


def test_a_host_holds_the_samples_of_its_ranks():
    labels = np.array([7, 7, 2, 7, 2, 9])
    by_class = count_classes(labels, [np.array([0, 1]), np.array([2, 3, 4]), np.array([5])])
    counts = ClassCounts(by_class, worker_of_rank=[0, 1, 0])
    assert counts.as_csv() == "worker,class_2,class_7,class_9\n0,0,2,1\n1,2,1,0\n"
    assert counts.lines() == [
        "on average, a worker's largest class is 67 % of its samples",
        "  worker 0: 2 of class 7, 1 of class 9",
        "  worker 1: 2 of class 2, 1 of class 7",
    ]


def test_many_workers_and_classes_take_a_few_short_lines():
    counts = ClassCounts({label: np.full(128, 1200) for label in range(1000)}, range(128))
    lines = counts.lines()
    assert len(lines) < 10
    assert max(map(len, lines)) <= 120
    assert lines[1].endswith("1,200 of class 3, 1,195,200 of 996 more")
    assert [row.count(",") for row in counts.as_csv().splitlines()] == [1000] * 129


@pytest.mark.parametrize(("num_classes", "per_class_alpha"), [(10, 0.1), (10, 1.0), (100, 1.0)])
def test_the_help_converts_a_per_class_alpha_correctly(num_classes, per_class_alpha):
    labels = np.arange(2000 * num_classes) % num_classes
    shards = partition_dirichlet(
        labels, compute_shard_sizes(len(labels), 64), num_classes * per_class_alpha, 0
    )
    ours = np.array(list(count_classes(labels, shards).values()))
    theirs = np.random.default_rng(0).dirichlet([per_class_alpha] * 64, size=num_classes)
    ours_largest, theirs_largest = (np.mean(each.max(axis=0) / each.sum(axis=0)) for each in (ours, theirs))
    assert ours_largest == pytest.approx(theirs_largest, rel=0.15)


def test_the_counts_are_those_of_the_samples_that_a_rank_trains_on():
    settings = DataSettings(dataset="digits", shards="dirichlet")
    workload = build_workload(settings, None, seed=0, rank=1, size=3)
    counted = Counter({label: by_rank[1] for label, by_rank in workload.class_counts.items()})
    assert counted == Counter(workload._train.labels.tolist())


@pytest.mark.slow
def test_a_simulated_run_shows_them_and_claims_no_bytes_of_sockets(tmp_path):
    options = f"--num-workers 3 -- --model mlp --shards dirichlet --epochs 0.2 --run-dir {tmp_path / 'run'}"
    finished = run_script(*options.split(), "--emulated-step-seconds", "0.1")
    assert finished.returncode == 0, finished.stderr
    run = tmp_path / "run"
    rows = list(csv.DictReader((run / "class_counts.csv").read_text().splitlines()))
    assert [row.pop("worker") for row in rows] == ["0", "1", "2"]
    assert f"worker 2: {max(map(int, rows[2].values()))} of class" in finished.stderr
    assert "workers/class counts" in EventAccumulator(str(run / "tensorboard")).Reload().Tags()["images"]
    assert json.loads((run / "summary.json").read_text())["whole_job"]["training"].keys() == {"seconds"}
