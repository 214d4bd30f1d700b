"""`train --algorithm auto` follows the link with its bits, and its checkpoints keep a change to the fastest host."""

import json
import re

import pytest
import torch
from test_global_batches import log_of

from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.research.simulation.simulated_run import train_simulated
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.run import load

JOB = "--global-batch-size 16 --optimizer adamw --learning-rate 1e-4 --ema-decay 0.5"


def weights_in(folder):
    return torch.cat([each.flatten() for each in torch.load(folder / "run" / "model.pt").values()])


@pytest.mark.parametrize(
    ("bits_per_second", "line", "limit"),
    [
        pytest.param(1e9, "not rounded, so you get the same model", 1e-5, marks=pytest.mark.slow),
        (1e6, r"travel in \d+ bits, so you get nearly the same model", 0.01),
    ],
)
def test_auto_gives_one_machines_model_and_saves_no_fixed_bits(bits_per_second, line, limit, tmp_path):
    log, summary = log_of("auto", f"{JOB} --epochs 1", tmp_path, bits_per_second, "1 1")
    assert re.search(line, log)
    assert summary["algorithm"] == "allreduce"
    assert load(tmp_path / "run" / "settings.yaml").of_algorithm.compression == "auto"
    log_of("auto", f"{JOB} --epochs 1", tmp_path / "alone", 1e9, "1")
    alone = weights_in(tmp_path / "alone")
    assert weights_in(tmp_path).dist(alone) < limit * alone.norm()


@pytest.mark.slow
@pytest.mark.parametrize("ranks_per_host", [1, 2])
def test_a_resumed_run_has_the_choice_of_its_checkpoint(ranks_per_host, tmp_path):
    cluster = ClusterModel(2, 1e4, latency_seconds=1e-3, step_seconds=1.0, ranks_per_host=ranks_per_host)
    run = tmp_path / "run"
    command = (
        f"--dataset synthetic --image-size 8 --num-synthetic-samples 400 --model mlp {JOB} --algorithm auto"
    )
    command += (
        f" --epochs 4 --emulated-step-seconds 1 --run-dir {run} --auto-resume --checkpoint-every-epochs 1"
    )
    assert train_simulated(parse(command.split()), cluster) == 0
    uninterrupted = weights_in(tmp_path)
    max((run / "checkpoints").iterdir()).rename(tmp_path / "last")
    assert train_simulated(parse(command.split()), cluster) == 0
    assert re.search(
        "the run continues with `--algorithm localsgd .* --only-worker", (run / "log.txt").read_text()
    )
    assert json.loads((run / "summary.json").read_text())["algorithm"] == "localsgd"
    torch.testing.assert_close(weights_in(tmp_path), uninterrupted)
