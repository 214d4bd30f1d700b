"""`train` chooses again if its steps change for good, and its checkpoints keep that choice."""

import json
import re

import pytest
import torch
from slow_cases import slow
from test_global_batches import log_of_auto

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.simulation.simulated_run import train_simulated
from pushreduce.training.compute.emulated_compute import EmulatedCompute
from pushreduce.training.reporting.metrics import read_records
from pushreduce.training.settings.command_line import parse

JOB = "--global-batch-size 16 --optimizer adamw --learning-rate 1e-4 --ema-decay 0.5 --epochs 8"


def make_first_steps_longer(monkeypatch, factor):
    usual = EmulatedCompute.pass_seconds
    monkeypatch.setattr(
        EmulatedCompute, "pass_seconds", lambda self, step: usual(self, step) * (factor if step < 8 else 1)
    )


def weights_in(folder):
    return torch.cat([each.flatten() for each in torch.load(folder / "run" / "model.pt").values()])


@pytest.mark.parametrize(
    ("factor", "bits_per_second", "names", "limit"),
    [
        slow(100, 1.5e5, ["allreduce", "pipesgd"], 0.02),
        slow(100, 4e4, ["allreduce", "localsgd"], 0.05),
        slow(0.02, 2e6, ["localsgd", "allreduce"], 0.05),
    ],
)
def test_the_first_steps_do_not_decide_the_run(factor, bits_per_second, names, limit, tmp_path, monkeypatch):
    make_first_steps_longer(monkeypatch, factor)
    log, summary = log_of_auto(JOB, tmp_path, bits_per_second, "1 1")
    first, *_, last = re.findall(r"auto chose `--algorithm (\w+)", log)
    assert [first, last] == names
    assert summary["algorithm"] == names[-1]
    records = (read_records(tmp_path / "run" / f"metrics.rank{rank}.jsonl") for rank in range(2))
    parts = [[each["num_samples"] for each in its if each["kind"] == "step"] for its in records]
    assert list(map(sum, zip(*parts, strict=True))) == [16] * 200
    log_of_auto(JOB, tmp_path / "alone", 1e9, "1")
    alone = weights_in(tmp_path / "alone")
    assert weights_in(tmp_path).dist(alone) < limit * alone.norm()


@pytest.mark.slow
@pytest.mark.parametrize("ranks_per_host", [1, 2])
def test_a_resumed_run_has_the_choice_of_its_checkpoint(ranks_per_host, tmp_path, monkeypatch):
    make_first_steps_longer(monkeypatch, 300)
    cluster = ClusterModel(
        2 * ranks_per_host,
        4e4 * ranks_per_host,
        latency_seconds=1e-3,
        step_seconds=1.0,
        ranks_per_host=ranks_per_host,
    )
    run = tmp_path / "run"
    command = (
        f"--dataset synthetic --image-size 8 --num-synthetic-samples 400 --model mlp {JOB} --algorithm auto"
    )
    command += f" --emulated-step-seconds 1 --run-dir {run} --auto-resume --checkpoint-every-epochs 1"
    assert train_simulated(parse(command.split()), cluster) == 0
    uninterrupted = weights_in(tmp_path)
    max((run / "checkpoints").iterdir()).rename(tmp_path / "last")
    assert train_simulated(parse(command.split()), cluster) == 0
    assert "the run continues with `--algorithm localsgd" in (run / "log.txt").read_text()
    assert json.loads((run / "summary.json").read_text())["algorithm"] == "localsgd"
    torch.testing.assert_close(weights_in(tmp_path), uninterrupted)
