"""Tests `build_shards` and `build_metrics` of a `--dataset FILE.py`."""

from __future__ import annotations

import json
import shlex
from itertools import islice
from pathlib import Path
from unittest import mock

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from pushreduce import workloads
from pushreduce.cli import compare, replay, simulate
from pushreduce.research.training.reporting import curves
from pushreduce.research.training.settings.command_line import parse
from pushreduce.workloads.interface import Workload

EXAMPLE = Path(__file__).parents[3] / "examples" / "own_model" / "least_squares.py"
NUMBERS = """
import numpy as np, torch
from torch import nn
from torch.utils.data import Subset, TensorDataset, random_split

loss = nn.MSELoss()

def build_datasets():
    numbers = torch.arange(12.0)[:, None]
    return TensorDataset(numbers / 12, numbers), TensorDataset(numbers / 12, numbers)

def build_model():
    return nn.Linear(1, 1)

def build_shards(train_set, num_workers):
    return SHARDS

def build_metrics():
    return METRICS
"""
SHARDS = "[[0, 1], [2, 3, 4, 5]]"
METRICS = '{"Bias": (lambda model: model.bias, "max")}'


@pytest.fixture(autouse=True)
def own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", str(torch.get_num_threads()))


def write(shards: str = SHARDS, metrics: str = METRICS, name: str = "mine.py") -> str:
    Path(name).write_text(NUMBERS.replace("SHARDS", shards).replace("METRICS", metrics))
    return f"--dataset {name}"


def open_ranks(options: str, worker_of_rank: tuple[int, ...] = (0, 1)) -> list[Workload]:
    settings = parse(options.split())
    size = len(worker_of_rank)
    build = workloads.workload_of_rank(
        settings.data, seed=settings.seed, size=size, worker_of_rank=worker_of_rank
    )
    return [build(rank) for rank in range(size)]


def seen_by(ranks: list[Workload]) -> list[set[float]]:
    return [
        {number for batch in islice(rank.train_batches(), 12) for number in batch.targets.flatten().tolist()}
        for rank in ranks
    ]


def simulated(options: str, cluster: str = "--num-workers 2") -> int:
    words = [*cluster.split(), "--", "--emulated-step-seconds", "0.1", "--run-dir", "run"]
    with pytest.raises(SystemExit) as exit_info:
        simulate.main([*words, *shlex.split(options)])
    return exit_info.value.code


def summary() -> dict:
    return json.loads(Path("run/summary.json").read_text())


@pytest.mark.parametrize(
    "shards",
    [
        SHARDS,
        "{1: {2, 3, 4, 5}, 0: range(2)}",
        "{'Zoe': np.arange(2), 'Ada': torch.arange(2, 6)}",
        "(torch.isin(torch.arange(12), torch.tensor(each)) for each in ([0, 1], [2, 3, 4, 5]))",
        "[Subset(train_set, [1, 0]), Subset(train_set, range(2, 6))]",
    ],
)
def test_each_worker_trains_on_exactly_its_shard(shards):
    ranks = open_ranks(write(shards))
    assert seen_by(ranks) == [{0, 1}, {2, 3, 4, 5}]
    assert (ranks[0].num_train_samples, ranks[0].batch_size_per_rank) == (6, 2)


def test_the_ranks_of_a_host_divide_its_shard():
    assert seen_by(open_ranks(write(), (0, 1, 1, 0))) == [{0}, {2, 4}, {3, 5}, {1}]


def test_an_option_or_a_settings_file_turns_the_shards_off():
    options = write()
    Path("iid.yaml").write_text("data: {shards: iid}")
    for more in ("--shards iid", "--settings iid.yaml"):
        assert open_ranks(f"{options} {more}")[0].shard_sizes == [6, 6]


def test_random_shards_follow_the_seed():
    options = write("random_split(train_set, [4, 8])")
    first, again, other = (seen_by(open_ranks(f"{options} --seed {seed}")) for seed in (1, 1, 2))
    assert first == again != other


def test_shards_that_the_command_line_cannot_see_get_a_warning(monkeypatch):
    write(name="imported_shards.py")
    monkeypatch.syspath_prepend(".")
    Path("star.py").write_text("from imported_shards import *")
    assert "add --shards own" in open_ranks("--dataset star.py")[0].data_warnings[0]
    assert open_ranks("--dataset star.py --shards own")[0].shard_sizes == [2, 4]


def test_a_metric_gets_the_shards_of_the_workers():
    options = write(metrics='{"last": (lambda _: shards[-1].sum(), "max")}')
    Path("mine.py").write_text(Path("mine.py").read_text().replace("metrics()", "metrics(shards)"))
    assert open_ranks(options, (0, 0, 1))[0].measure_model(torch.nn.ReLU()) == {"own_last": 14}
    of_one_host = open_ranks(f"{options} --shards iid", (0, 0))[0]
    assert of_one_host.measure_model(torch.nn.ReLU()) == {"own_last": sum(range(12))}
    assert of_one_host.metrics[-1].definition == "the value for --shards iid on 1 worker"


@pytest.mark.parametrize(
    ("shards", "metrics", "options", "message"),
    [
        ("None", METRICS, "", "must return a list of shards"),
        ("[[0]]", METRICS, "", "returns 1 shards, but the number of workers is 2"),
        ("[[0], []]", METRICS, "", "gives worker 1 0 samples"),
        ("[[0], [12]]", METRICS, "", "gives worker 1 the index 12"),
        ("[[-1], [1]]", METRICS, "", "gives worker 0 the index -1"),
        ("[[0.5], [1]]", METRICS, "", "values of the type float64"),
        ("[0, 1]", METRICS, "", "return a list of indices"),
        ("[train_set, train_set]", METRICS, "", "return a list of indices"),
        ("1 // 0", METRICS, "", "ZeroDivisionError in line 16 of mine.py"),
        (SHARDS, METRICS, "--batch-size-per-rank 3", "larger than the smallest shard"),
        (SHARDS, METRICS, "--global-batch-size 4", "would mix the shards"),
        (SHARDS, METRICS, "--join a --algorithm streaming", "would mix the shards"),
        (SHARDS, METRICS, "--dataset digits --shards own", "needs a --dataset FILE.py"),
        (SHARDS, METRICS, "--dataset digits --model model.py", r"build_metrics\(\) of model.py would not be"),
        (SHARDS, "[abs]", "", "must return a dictionary"),
        (SHARDS, "{'a': abs}", "", 'a pair of a function and "min" or "max"'),
        (SHARDS, "{'a/b': (abs, 'min')}", "", "cannot name a chart"),
        (SHARDS, "{'a b': (abs, 'min'), 'A-b': (abs, 'min')}", "", "has the name of another"),
        (SHARDS, "{'a': (lambda model: torch.ones(2), 'min')}", "", "has not returned a number"),
        (SHARDS, "{'a': (lambda model: model.absent, 'min')}", "", "AttributeError in line 19 of mine.py"),
    ],
)
def test_a_mistake_is_explained_in_one_line_before_training(shards, metrics, options, message):
    Path("model.py").write_text("def build_metrics(): ...")
    with pytest.raises(ValueError, match=message) as error:
        open_ranks(f"{write(shards, metrics)} {options}")[0].build_on(
            torch.device("cpu"), torch.float32, "none"
        )
    assert "\n" not in str(error.value)


def test_a_metric_is_that_of_the_mean_model_in_every_output(capsys):
    assert simulated(f"{write()} --algorithm dpsgd --learning-rate 0.01 --epochs 3") == 0
    bias = torch.load("run/model.pt")["bias"].item()
    assert summary()["own_bias"] == pytest.approx(bias)
    events = EventAccumulator("run/tensorboard").Reload().Scalars("evaluation/Bias, by samples")
    assert len(events) == 3
    assert events[-1].value == pytest.approx(bias)
    with mock.patch("sys.argv", ["compare", "run"]), mock.patch.object(curves, "draw_comparison"):
        compare.main()
    lines = [line.split() for line in capsys.readouterr().out.splitlines() if "Bias" in line]
    assert [line[-1] for line in lines] == [f"{bias:.4g}"] * 2


def test_shards_that_were_built_for_other_workers_are_refused(capsys):
    options = f"{write('np.arange(12).reshape(num_workers, -1)')} --worker host"
    with mock.patch("pushreduce.research.training.settings.run.Settings.has_host_workers", False):
        assert simulated(options, "--num-workers 4 --ranks-per-host 2") == 2
    assert "was called for 4 ranks, but lasgd runs with 2 workers on 4 ranks" in capsys.readouterr().err


@pytest.mark.slow
def test_a_metric_refuses_a_sharded_model(capsys):
    assert simulated(f"{write()} --fsdp") == 2
    assert "needs the whole model on one rank" in capsys.readouterr().err


@pytest.mark.slow
def test_a_metric_that_fails_later_ends_all_ranks_with_one_line(capsys):
    metrics = "{'a': (lambda model, values=[1.0]: values.pop(), 'min')}"
    assert simulated(f"{write(metrics=metrics)} --learning-rate 0.01 --epochs 3") == 2
    assert "IndexError in line 19 of mine.py" in capsys.readouterr().err


@pytest.mark.slow
def test_a_run_resumes_exactly_and_only_on_its_own_shards(capsys):
    options = f"{write()} --algorithm allreduce --schedule constant --learning-rate 0.01"
    assert simulated(f"{options} --epochs 4") == 0
    whole = summary()["own_bias"]
    Path("run").rename("whole")
    assert simulated(f"{options} --epochs 2") == 0
    assert simulated(f"{write('[[0, 2], [1, 3, 4, 5]]', name='other.py')} --model other.py --resume") == 2
    assert "the checksum of the 2 shards" in capsys.readouterr().err
    assert simulated("--dataset mine.py --resume --epochs 4") == 0
    assert summary()["own_bias"] == whole
    one_worker = f"{write('[range(6)]', name='one.py')} --model one.py"
    assert simulated(f"{one_worker} --resume --epochs 5", "--num-workers 1") == 0


@pytest.mark.slow
def test_hosts_train_on_their_shards_as_the_oracle_does():
    options = f"{write()} --worker host --learning-rate 0.01 --epochs 3 --dtype float64 --trace"
    assert simulated(options, "--num-workers 4 --ranks-per-host 2") == 0
    assert "gives each worker between 2 and 4 samples" in Path("run/log.txt").read_text()
    assert replay.main(["run", "--dataset", "mine.py"]) == 0


@pytest.mark.slow
def test_all_reduce_sgd_reaches_the_optimum_of_the_example():
    options = f"--dataset {EXAMPLE} --algorithm allreduce --learning-rate 0.01 --weight-decay 0 --epochs 20"
    assert simulated(options, "--num-workers 4") == 0
    assert summary()["own_distance_to_optimum"] < 0.05
