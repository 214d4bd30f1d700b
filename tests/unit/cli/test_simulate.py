"""`pushreduce simulate` trains like the loop on a simulated cluster, and reports every mistake in one line."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path

import pytest
import torch
from simulate_script import run_script
from small_loop import train

from pushreduce.cli import simulate
from pushreduce.communication.runtime.health import stop_signals
from pushreduce.communication.simulated.cluster.model import ClusterModel, save_cluster_model
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.research.simulation import simulated_run
from pushreduce.research.training import run as run_module
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.workloads import build_workload, workload_of_rank
from pushreduce.workloads.images import arrays
from pushreduce.workloads.settings import DataSettings

CLUSTER = ClusterModel(
    num_hosts=3, link_bits_per_second=1e8, latency_seconds=1e-4, step_seconds=0.2, step_jitter=0.1
)
OPTIONS = (
    "--dataset synthetic --image-size 8 --num-synthetic-samples 400 --model mlp --batch-size-per-rank 8 "
    "--schedule constant --checkpoint-every-epochs 1 --algorithm sgp --tau 1"
).split()


@pytest.mark.slow
def test_stopped_and_resumed_it_is_the_loop_on_a_simulated_cluster(tmp_path: Path) -> None:
    save_cluster_model(CLUSTER, tmp_path / "cluster.yaml")
    run = tmp_path / "run"
    first = run_script(
        "--cluster", str(tmp_path / "cluster.yaml"), "--", *OPTIONS, "--epochs", "1", "--run-dir", str(run)
    )
    assert first.returncode == 0, first.stderr
    resumed = run_script("--", "--run-dir", str(run), "--resume", "--epochs", "2")
    assert resumed.returncode == 0, resumed.stderr

    settings, model = simulate.parse(
        ["--cluster", str(tmp_path / "cluster.yaml"), "--", *OPTIONS, "--epochs", "2"]
    )
    cluster = simulated_cluster(model, seed=settings.seed)
    results = train(cluster, replace(settings, run_dir=str(tmp_path / "loop")))
    expected = torch.load(tmp_path / "loop" / "model.pt", weights_only=True)
    actual = torch.load(run / "model.pt", weights_only=True)
    for name, tensor in expected.items():
        # The order in which two simultaneous messages are added depends on history, which a resumed run lacks.
        torch.testing.assert_close(actual[name], tensor, rtol=1e-4, atol=1e-5)
    summary = json.loads((run / "summary.json").read_text())
    assert summary["time"] == "virtual"
    assert summary["num_ranks"] == 3
    assert summary["wall_seconds"] == pytest.approx(results[0][1].wall_seconds)
    steps = [r for r in read_records(run / "metrics.rank1.jsonl") if r["kind"] == "step"]
    assert sum(step["compute_seconds"] for step in steps) / len(steps) == pytest.approx(0.2, rel=0.1)


BAD_INPUT = {
    "without the two dashes": ("--num-workers 2 --algorithm sgp", ("--algorithm", "after `--`")),
    "no-number": ("", ["--num-workers", "--cluster"]),
    "number": ("--num-workers many", ["--num-workers", "whole number", "many"]),
    "no workers": ("--num-workers 0", ["--num-workers is 0", "[1, inf)"]),
    "unknown": ("--workers 3", ["--workers"]),
    "hosts": ("--num-workers 6 --ranks-per-host 4", ["6 ranks", "hosts of 4"]),
    "no-cluster": ("--cluster nowhere.yaml", ["nowhere.yaml"]),
    "bad-cluster": ("--cluster bad.yaml", ["bad.yaml", "num_host", "num_hosts"]),
    "setting": ("--num-workers 4 -- --taumax 3", ["--taumax", "--tau-max"]),
    "batch": ("--num-workers 4 -- --batch-size-per-rank 800", ["--batch-size-per-rank 800", "shard"]),
    "data": ("--num-workers 4 -- --dataset imagefolder --data-dir nowhere", ["nowhere"]),
    "gpu": ("--num-workers 4 -- --device cuda", ["--device cuda"]),
    "loaders": (
        "--num-workers 4 -- --dataset imagefolder --num-loader-workers 2",
        ["--num-loader-workers", "leave it out"],
    ),
    "evaluate": ("--num-workers 4 -- --evaluate model.pt", ["--evaluate", "pushreduce train"]),
    "real-run": ("-- --run-dir real --resume", ["real was not simulated", "pushreduce train"]),
    "other-cluster": ("--cluster good.yaml -- --run-dir virtual --resume", ["another cluster", "--cluster"]),
}


@pytest.mark.parametrize("name", list(BAD_INPUT))
def test_bad_input_is_one_line_and_leaves_nothing_behind(name, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    # The command runs in the process of the tests.
    monkeypatch.setattr(stop_signals, "install_signal_flag", lambda *_: lambda: None)
    (tmp_path / "bad.yaml").write_text("num_host: 3\n")
    cluster = ClusterModel(num_hosts=2, link_bits_per_second=1e9, latency_seconds=1e-4, step_seconds=0.1)
    save_cluster_model(cluster, tmp_path / "good.yaml")
    other = replace(cluster, link_bits_per_second=2e9)
    (tmp_path / "virtual").mkdir()
    (tmp_path / "virtual" / "settings.yaml").write_text("seed: 1\n")
    (tmp_path / "virtual" / "environment.json").write_text(json.dumps({"simulated": asdict(other)}))
    (tmp_path / "real").mkdir()
    (tmp_path / "real" / "settings.yaml").write_text("seed: 1\n")
    (tmp_path / "real" / "environment.json").write_text('{"commit": null}')
    before = sorted(tmp_path.rglob("*"))
    arguments, words = BAD_INPUT[name]
    with pytest.raises(SystemExit) as ending:
        simulate.main(arguments.split())
    assert ending.value.code == 2
    captured = capsys.readouterr()
    (line,) = captured.err.splitlines()
    assert line.startswith("error: ")
    for word in words:
        assert word in line
    assert captured.out == ""
    assert sorted(tmp_path.rglob("*")) == before


def test_a_trace_that_one_rank_cannot_write_is_bad_input_on_all(tmp_path, monkeypatch, capsys) -> None:
    class Unwritable(run_module.Trace):
        def __init__(self, run_directory, rank: int, size: int) -> None:
            if rank == 1:
                raise OSError(30, "Read-only file system", "trace.rank1.jsonl")
            super().__init__(run_directory, rank, size)

    monkeypatch.setattr(run_module, "Trace", Unwritable)
    monkeypatch.setattr(stop_signals, "install_signal_flag", lambda *_: lambda: None)
    with pytest.raises(SystemExit) as ending:
        simulate.main(f"--num-workers 2 -- --trace --run-dir {tmp_path / 'run'}".split())
    assert ending.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("error: trace.rank1.jsonl: Read-only file system")


def test_ranks_of_one_process_open_the_data_once(monkeypatch) -> None:
    settings = DataSettings(dataset="digits", shards="dirichlet", shard_proportions=(1.0, 2.0, 1.0))
    opened = []
    open_digits = arrays.open_digits
    monkeypatch.setattr(arrays, "open_digits", lambda *a: opened.append(1) or open_digits(*a))
    workload_of = workload_of_rank(settings, seed=3, size=3)
    workloads = [workload_of(rank) for rank in range(3)]
    assert len(opened) == 1
    for rank, ours in enumerate(workloads):
        alone = build_workload(settings, seed=3, rank=rank, size=3)
        assert (ours.shard_sizes, ours.batch_size_per_rank) == (alone.shard_sizes, alone.batch_size_per_rank)
        for batches in ("train_batches", "validation_batches"):
            one, other = next(iter(getattr(ours, batches)())), next(iter(getattr(alone, batches)()))
            assert torch.equal(one.inputs, other.inputs)
            assert torch.equal(one.targets, other.targets)


def test_of_many_ranks_some_are_recorded(tmp_path: Path) -> None:
    for num_ranks in (1, 15, 16, 17, 128, 1000):
        recorded = simulated_run.recorded_ranks(num_ranks)
        assert recorded[0] == 0
        assert len(recorded) <= simulated_run.MAX_RECORDED_RANKS
        assert len(recorded) >= min(num_ranks, simulated_run.MAX_RECORDED_RANKS // 2)


@pytest.mark.slow
def test_a_global_batch_takes_the_time_of_its_ranks_batches(tmp_path: Path) -> None:
    save_cluster_model(CLUSTER, tmp_path / "cluster.yaml")
    words = ["--cluster", str(tmp_path / "cluster.yaml"), "--", "--global-batch-size", "24"]
    settings, _ = simulate.parse([*words, "--batch-size-per-rank", "8"])
    assert settings.emulation.emulated_step_seconds == pytest.approx(3 * CLUSTER.step_seconds)
    with pytest.raises(ValueError, match="give that number as --batch-size-per-rank"):
        simulate.parse(words)
