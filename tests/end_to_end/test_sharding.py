"""Compares hosts of `train` that shard the model with FSDP2 against hosts that do not, on CPU ranks."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path

import pytest
import run_files
from launch import TRAIN, python, run_command, start_command, under_cold_launcher
from sharded_jobs import (
    DIGITS,
    ENVIRONMENT,
    PROGRAMS,
    STREAMING,
    command_on,
    compare_runs,
    distance,
    train,
)

ADAMW = f"--model mlp {STREAMING} --optimizer adamw --base-lr 0.01"
FEW_IMAGES = "--dataset synthetic --image-size 8 --num-synthetic-samples"
"""The convolutional models take most of their time to evaluate, so they get a small data set."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "options"),
    [
        ("2,1", f"{ADAMW} --max-grad-norm 0.5"),
        (
            "2,2",
            "--model mlp --algorithm allreduce --optimizer adamw --base-lr 0.01 --emulated-step-seconds 0.01",
        ),
        (
            "1,3",
            f"--model cnn --compression 2bit --accumulation-steps 2 {FEW_IMAGES} 160 --batch-size-per-rank 4",
        ),
        (
            "2",
            "--model resnet18-cifar --batch-norm reestimate --dtype float32 --base-lr 0.01 "
            f"{FEW_IMAGES} 64 --batch-size-per-rank 16",
        ),
    ],
    ids=["mlp", "synchronous", "cnn", "resnet"],
)
def test_train_equals_an_unsharded_run(hosts, options, tmp_path):
    compare_runs(hosts, f"{DIGITS} --epochs 1 {options}", tmp_path, 1e-4 if "float32" in options else 1e-9)


@pytest.fixture(scope="module")
def finished_run(tmp_path_factory) -> Path:
    """The directory of a sharded run with two checkpoints. Tests must copy it before they change it."""
    cwd = tmp_path_factory.mktemp("finished")
    train("2,1", f"{DIGITS} {ADAMW} --checkpoint-every-epochs 0.5 --fsdp --epochs 1 --run-dir run", cwd)
    return cwd / "run"


@pytest.mark.slow
def test_train_resumes_exactly(finished_run, tmp_path):
    shutil.copytree(finished_run, tmp_path / "resumed")
    shutil.rmtree(run_files.checkpoints(tmp_path / "resumed")[-1])
    (tmp_path / "resumed" / "model.pt").unlink()
    train("2,1", "--run-dir resumed --resume", tmp_path)
    assert distance(run_files.model(finished_run), run_files.model(tmp_path / "resumed")) == 0


@pytest.mark.slow
def test_a_signal_to_one_rank_in_an_evaluation_saves_a_checkpoint(tmp_path):
    options = f"{DIGITS} --model mlp {STREAMING} --fsdp --epochs 2"
    program = [str(PROGRAMS / "interrupted_train.py"), "SIGTERM", *options.split(), "--run-dir", "stopped"]
    done = run_command(command_on("2,1", *program), cwd=tmp_path, env=ENVIRONMENT)
    assert run_files.checkpoints(tmp_path / "stopped"), done.output
    assert not (tmp_path / "stopped" / "model.pt").exists()
    train("2,1", "--run-dir stopped --resume", tmp_path)
    train("2,1", f"{options} --run-dir whole", tmp_path)
    assert distance(run_files.model(tmp_path / "whole"), run_files.model(tmp_path / "stopped")) == 0


@pytest.mark.slow
def test_train_resumes_from_the_consensus_model_with_another_layout(finished_run, tmp_path):
    shutil.copytree(finished_run, tmp_path / "sharded")
    command = command_on("2,1", str(TRAIN), "--run-dir", "sharded", "--resume", "--no-fsdp")
    assert "was saved with --fsdp" in run_command(command, cwd=tmp_path, env=ENVIRONMENT).error_lines[0]
    shutil.copytree(tmp_path / "sharded", tmp_path / "plain")
    for options in ("--run-dir sharded", "--run-dir plain --no-fsdp"):
        assert "from its consensus model" in train("1,3", f"{options} --resume --epochs 2", tmp_path)
    assert distance(run_files.model(tmp_path / "plain"), run_files.model(tmp_path / "sharded")) < 1e-9


@pytest.mark.slow
def test_streaming_lets_a_fast_host_take_more_steps_and_stops_on_a_signal(tmp_path):
    options = (
        f"{DIGITS} --model mlp --fsdp --algorithm streaming --epochs 1000 --run-dir run "
        "--emulated-step-seconds 0.1 --emulated-rank-slowness 1 1 4 4"
    )
    run, program = tmp_path / "run", [str(PROGRAMS / "as_hosts.py"), "2,2", str(TRAIN), *options.split()]
    command = under_cold_launcher(4, python(*program), "torchrun")
    with start_command(command, log=tmp_path / "log", cwd=tmp_path, env=ENVIRONMENT) as job:
        job.wait_until(lambda: run_files.num_lines(run / "metrics.rank0.jsonl") > 30)
        job.rank_processes()[1].send_signal(signal.SIGTERM)
        output = job.finish().output
    assert "--pace own --worker host" in output
    assert run_files.checkpoints(run), output
    train("2,2", "--run-dir run --resume --epochs 8", tmp_path)
    steps = [len(run_files.steps(run, rank)) for rank in range(4)]
    assert steps[0] == steps[1] > steps[2] == steps[3]
    assert json.loads((run / "summary.json").read_text())["epochs"] == pytest.approx(8, abs=0.1)
