"""Tests that the implementation, the oracle and a run's log agree on LASGD's default gradient point."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from simulate_script import run_script
from torch import nn

from pushreduce.algorithms.lasgd.oracle import replay
from pushreduce.algorithms.oracles.global_view import SGD, Adam
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.console import options_by_default
from pushreduce.research.training.schedule import build_optimizer
from pushreduce.research.training.settings.command_line import parse


@pytest.mark.slow_except("*rule0-*", "*rule1-*")
@pytest.mark.parametrize(
    ("num_workers", "options", "rule", "point"),
    [
        (16, "", SGD(0.9, nesterov=True), 0.65),
        (15, "", SGD(0.9, nesterov=True), 1.0),
        (16, "--gradient-point 1", SGD(0.9, nesterov=True), 1.0),
        (16, "--tau-max 2", SGD(0.9, nesterov=True), 1.0),
        (16, "--elastic-alpha 0.5", SGD(0.9, nesterov=True), 1.0),
        (16, "--momentum 0.99", SGD(0.99, nesterov=True), 1.0),
        (16, "--no-nesterov", SGD(0.9), 1.0),
        (16, "--optimizer adam", Adam(), 1.0),
    ],
)
def test_only_many_workers_with_nesterov_momentum_leave_the_papers_point(num_workers, options, rule, point):
    settings = parse(f"--algorithm lasgd --weight-decay 0 {options}".split())

    def body(communicator):
        model, events = nn.Linear(1, 1, bias=False, dtype=torch.float64), []
        nn.init.zeros_(model.weight)
        optimizer = build_optimizer(settings.optimizer, model)
        algorithm = build_algorithm(
            "lasgd", model, optimizer, communicator, settings.of_algorithm, recorder=events.append
        )
        for _ in range(6):
            model.weight.grad = model.weight.detach() - communicator.rank
            algorithm.step(1)
        algorithm.finish()
        return [model.weight.item()], events

    weights, events = zip(*SimulatedCluster(num_workers).run(body), strict=True)
    given = replace(settings.of_algorithm, gradient_point=point)
    for own in (given, settings.of_algorithm):
        expected = replay(np.zeros(1), events, lambda rank, _, x: x - rank, rule, own, seed=0)
        np.testing.assert_allclose(weights, expected, rtol=1e-9)
    assert settings.for_workers(num_workers).of_algorithm == given
    assert options_by_default(settings, num_workers) == ([f"--gradient-point {point}"] if point < 1 else [])


@pytest.mark.parametrize("algorithm", ["lasgd", "sgp"])
def test_settings_that_were_saved_with_the_former_default_load_as_they_were(algorithm: str, tmp_path: Path):
    (saved := tmp_path / "settings.yaml").write_text(
        f"algorithm: {algorithm}\nlasgd: {{gradient_point: 1.0}}\n"
    )
    assert parse(["--settings", str(saved)]).lasgd.point_for(32, nesterov_momentum=0.9) == 1.0


@pytest.mark.slow
def test_a_run_logs_its_gradient_point_and_keeps_it_with_fewer_workers(tmp_path: Path):
    options = f"--num-workers 16 -- --model mlp --epochs 2 --run-dir {tmp_path}"
    done = run_script(*options.split())
    assert done.returncode == 0, done.stderr
    assert "is --gradient-point 0.65" in (tmp_path / "log.txt").read_text()
    assert json.loads((tmp_path / "summary.json").read_text())["memory_model_sizes"] == 3
    resumed = parse(["--run-dir", str(tmp_path), "--resume"])
    assert resumed.for_workers(4).of_algorithm.gradient_point == 0.65
