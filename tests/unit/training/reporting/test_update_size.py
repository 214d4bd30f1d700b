"""The consensus distance is recorded in units of one update of the mean model."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from declared import DECLARED
from small_loop import SETTINGS, build

from pushreduce.algorithms.base.progress import Stats
from pushreduce.algorithms.localsgd.algorithm import LocalSGD
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.reporting.update_size import UpdateSize, mean_norm
from pushreduce.research.training.reporting.view import CONSENSUS_DISTANCE_LIMIT, RunView
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.command_line import parse
from pushreduce.research.training.settings.optimizer import OptimizerSettings

PLAIN_SGD = OptimizerSettings(
    base_lr=0.1, momentum=0.0, nesterov=False, weight_decay=0.0, schedule="constant"
)


@pytest.mark.parametrize(
    ("algorithm", "worker"), [("allreduce", "process"), ("sgp", "process"), ("lasgd", "host")]
)
def test_an_update_is_the_learning_rate_times_the_mean_gradient(
    tmp_path: Path, algorithm: str, worker: str
) -> None:
    """Uses plain SGD and each worker's last step. A host has two ranks, of which only one steps the optimizer."""
    last_updates: dict[int, torch.Tensor] = {}

    def body(communicator) -> None:
        settings = replace(SETTINGS, algorithm=algorithm, worker=worker, optimizer=PLAIN_SGD)
        loop = build(settings, communicator, tmp_path)

        def keep(optimizer: torch.optim.Optimizer, *_: object) -> None:
            (group,) = optimizer.param_groups
            gradient = torch.cat([parameter.grad.flatten() for parameter in group["params"]])
            last_updates[communicator.rank] = group["lr"] * gradient

        loop.optimizer.register_step_post_hook(keep)
        assert loop.run()

    SimulatedCluster(4, ranks_per_host=2).run(body)
    assert len(last_updates) == (2 if worker == "host" else 4)
    update = float(torch.stack([*last_updates.values()]).mean(dim=0).norm())
    records = read_records(tmp_path / "run" / "metrics.rank0.jsonl")
    *_, last = (record for record in records if record["kind"] == "evaluation")
    assert last["consensus_distance_updates"] == pytest.approx(last["consensus_distance"] / update, rel=1e-4)
    assert (last["consensus_distance"] == 0) == (algorithm == "allreduce")


@pytest.mark.parametrize(("options", "num_warnings"), [("", 1), ("--algorithm localsgd --outer isoloco", 0)])
def test_a_run_warns_once_where_accuracy_will_suffer(
    options: str, num_warnings: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "pushreduce")
    settings = parse(options.split())
    view = RunView(settings, RunDirectory(tmp_path), DECLARED, num_samples=400, resumed_from_samples=0)
    warnings = []
    for step, updates_apart in enumerate(
        (
            0.0,
            None,
            0.9 * CONSENSUS_DISTANCE_LIMIT,
            1.1 * CONSENSUS_DISTANCE_LIMIT,
            2 * CONSENSUS_DISTANCE_LIMIT,
        )
    ):
        record = {"samples": step, "epoch": step / 4, "wall_seconds": 1.0 * step, "validation_loss": 0.4}
        record |= {"top1_percent": 90.0, "headline_by_rank": [89.0], "consensus_distance": updates_apart}
        shown = Stats().shown(DECLARED.shows)
        view.evaluation({**record, "consensus_distance_updates": updates_apart, "shown": shown}, None)
        warnings.append(sum(each.levelname == "WARNING" for each in caplog.records))
    assert warnings == [0, 0, 0, num_warnings, num_warnings]
    view.close({})


@pytest.mark.parametrize(("schedule", "warns"), [("cosine", False), ("constant", True)])
def test_the_tiny_last_step_of_a_schedule_causes_no_warning(schedule, warns, tmp_path, caplog):
    """In units of their last step, both runs would exceed the limit, but only one has workers that are far apart."""
    caplog.set_level("INFO")
    options = "--algorithm localsgd --local-steps 100" if warns else "--algorithm lasgd --compression 2bit"
    settings = replace(
        parse(options.split()),
        data=SETTINGS.data,
        images=SETTINGS.images,
        training=SETTINGS.training,
        optimizer=replace(PLAIN_SGD, schedule=schedule),
    )
    SimulatedCluster(4).run(lambda communicator: build(settings, communicator, tmp_path).run())
    view = RunView(settings, RunDirectory(tmp_path), DECLARED, num_samples=400, resumed_from_samples=0)
    for record in read_records(tmp_path / "run" / "metrics.rank0.jsonl"):
        if record["kind"] == "step":
            view.step(record)
        elif record["kind"] == "evaluation":
            view.evaluation(last := record | {"shown": Stats().shown(DECLARED.shows)}, None)
    view.close({})
    assert (last["consensus_distance_updates"] > CONSENSUS_DISTANCE_LIMIT) == warns
    assert ("updates away from their mean" in caplog.text) == warns


@pytest.mark.parametrize(
    ("rates", "expected"),
    [([0.5, 0.1, 0.001], 0.5), ([0.1, 0.2], 0.2), ([0.5] + [0.1] * 10, 0.1), ([0.1, 0.0], 0.0)],
)
def test_an_update_is_scaled_to_the_highest_recent_rate(rates, expected):
    def body(communicator):
        model = torch.nn.Linear(1, 1, bias=False)
        algorithm = LocalSGD(model, torch.optim.SGD(model.parameters(), rates[-1]), communicator)
        size = UpdateSize(algorithm)
        for rate in rates:
            size.add_rate(rate)
        model.weight.grad = torch.ones(1, 1)
        with size.measuring():
            algorithm.step(1)
        algorithm.finish()
        return mean_norm(size.take_message())

    assert SimulatedCluster(1).run(body)[0] == pytest.approx(expected, rel=1e-3)


def test_a_large_update_is_estimated_without_sending_all_of_it():
    def body(communicator):
        model = torch.nn.Linear(1000, 1000)
        algorithm = LocalSGD(model, torch.optim.SGD(model.parameters(), 1.0), communicator)
        size = UpdateSize(algorithm)
        model.weight.grad = torch.linspace(0, 1 + communicator.rank, 10**6).view(1000, 1000)
        with size.measuring():
            algorithm.step(1)
        algorithm.finish()
        message = size.take_message()
        return mean_norm(communicator.average(message, "update")), len(message)

    norm, num_sent = SimulatedCluster(2).run(body)[0]
    assert norm == pytest.approx(float(torch.linspace(0, 1.5, 10**6).norm()), rel=0.02)
    assert num_sent < 10**5
