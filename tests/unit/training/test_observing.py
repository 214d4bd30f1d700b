"""Evaluations only observe a run, and its figures are those of all workers."""

from __future__ import annotations

import math
import weakref
from dataclasses import replace
from statistics import fmean
from unittest.mock import Mock

import pytest
import torch
from small_loop import SETTINGS, build
from torch import nn

from pushreduce import algorithms
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.communication.simulated.communicator import Aborted, SimulatedCluster
from pushreduce.communication.simulated.observer import SimulatedObserver
from pushreduce.research.training import job_figures
from pushreduce.research.training.evaluate import score
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.reporting.summary import summarise
from pushreduce.research.training.settings.command_line import with_algorithm
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.training import EmulationSettings, TrainingSettings
from pushreduce.workloads import build_workload
from pushreduce.workloads.images import models
from pushreduce.workloads.images.workload import ImageClassification

SLOWNESS = (1.0, 1.0, 1.0, 4.0)


def train(
    folder,
    *,
    every=1.0,
    slowness=SLOWNESS,
    jitter=0.0,
    training=None,
    ranks_per_host=1,
    options="",
    prepare=lambda loop: None,
    **changes,
):
    settings = replace(
        SETTINGS,
        training=TrainingSettings(epochs=2.0, evaluate_every_epochs=every, **training or {}),
        emulation=EmulationSettings(0.1, jitter, slowness),
        **changes,
    )
    settings = with_algorithm(settings, options) if options else settings

    def body(communicator):
        loop = build(settings, communicator, folder)
        prepare(loop)
        assert loop.run()
        return loop

    cluster = SimulatedCluster(
        4, average_seconds=lambda *_: 0.05, jitter=jitter, ranks_per_host=ranks_per_host
    )
    return cluster.run(body)


def records(folder, kind, rank=0):
    return [each for each in read_records(folder / f"run/metrics.rank{rank}.jsonl") if each["kind"] == kind]


def with_buffers(_shape, num_classes):
    model = nn.Sequential(
        nn.Flatten(), nn.Linear(3 * 64, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, num_classes)
    )
    model.register_buffer("table", torch.arange(5))
    model.register_buffer("mask", torch.tensor([0.0] * (num_classes - 1) + [-math.inf]))
    model.register_buffer("positions", torch.zeros(1), persistent=False)

    def use_buffers(module, _inputs, logits):
        # Like a table of positions that grows for longer inputs, this one is replaced in evaluations.
        if not module.training and len(module.positions) < num_classes:
            module.positions = torch.zeros(num_classes)
        return logits + module.positions + module.mask.exp()

    model.register_forward_hook(use_buffers)
    return model


@pytest.fixture(autouse=True)
def lenet_has_buffers(monkeypatch):
    monkeypatch.setattr(models, "_build_lenet", with_buffers)


WITH_STATISTICS = {"data": replace(SETTINGS.data, model="lenet")}
VARIANTS = {
    **{name: {"algorithm": name} for name in algorithms.specs()},
    "forecast": {"options": "--algorithm pipesgd --forecast --compression 4bit"},
    "streaming": {"options": "--algorithm localsgd --local-steps 4 --staleness 1 --compression 4bit"},
    "hosts": {"worker": "host", "ranks_per_host": 2},
    "divided": {"algorithm": "allreduce", "optimizer": OptimizerSettings(global_batch_size=32)},
    "statistics": WITH_STATISTICS | {"optimizer": OptimizerSettings(ema_decay=0.9)},
    "reestimate": WITH_STATISTICS | {"training": {"batch_norm": "reestimate"}},
}


@pytest.mark.slow_except("sgp", "divided")
@pytest.mark.parametrize("variant", VARIANTS)
def test_the_weights_and_the_time_are_the_same_for_any_number_of_evaluations(variant, tmp_path):
    rare, often = (
        train(tmp_path / str(every), every=every, jitter=0.3, **VARIANTS[variant]) for every in (2.0, 0.25)
    )
    assert [len(records(tmp_path / name, "evaluation")) for name in ("2.0", "0.25")] == [1, 8]
    for first, second in zip(rare, often, strict=True):
        assert (first.wall_seconds, first.num_steps) == (second.wall_seconds, second.num_steps)
        torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)


def test_an_observation_scores_the_mean_of_the_workers_weights(tmp_path, monkeypatch):
    copies = {}
    take_copies = job_figures.Evaluator.take_copies

    def remember(evaluator):
        run = evaluator._run
        copies[run.communicator.rank] = {key: value.clone() for key, value in run.model.state_dict().items()}
        return take_copies(evaluator)

    monkeypatch.setattr(job_figures.Evaluator, "take_copies", remember)
    train(tmp_path, lasgd=LASGDSettings(tau_max=5))
    alone = build_workload(SETTINGS.data, SETTINGS.images, seed=0, rank=0, size=1)
    model = alone.build_model()
    mean = {key: torch.stack([state[key] for state in copies.values()]).mean(0) for key in copies[0]}

    def measure(state):
        model.load_state_dict(state)
        return alone.measure(score(model, alone)[0])

    observed, _ = records(tmp_path, "evaluation")
    assert observed["validation_loss"] == pytest.approx(measure(mean)["validation_loss"], rel=1e-5)
    assert observed["headline_by_rank"] == [measure(copies[rank])["top1_percent"] for rank in range(4)]
    squares = [
        sum(float((state[key] - mean[key]).square().sum()) for key in mean) for state in copies.values()
    ]
    assert observed["consensus_distance"] == pytest.approx(fmean(squares) ** 0.5, rel=1e-4)
    assert 0 <= observed["training_error_percent"] <= 100


def test_an_observation_pools_batch_norm_as_a_drained_evaluation_does(tmp_path):
    for drains in (False, True):
        training = {"drain_to_evaluate": drains}
        train(tmp_path / str(drains), algorithm="allreduce", training=training, **WITH_STATISTICS)
    observed, drained = (records(tmp_path / name, "evaluation")[0] for name in ("False", "True"))
    for key in ("samples", "validation_loss", "consensus_training_loss", "headline_by_rank"):
        assert observed[key] == pytest.approx(drained[key], rel=1e-5)


def test_it_does_not_matter_which_rank_straggles(tmp_path):
    summaries = []
    for slowness in (SLOWNESS, SLOWNESS[::-1]):
        folder = tmp_path / str(slowness[0])
        train(folder, slowness=slowness, lasgd=LASGDSettings(tau_max=5))
        summaries.append(summarise(read_records(folder / "run/metrics.rank0.jsonl")))
    first, last = summaries
    for key in ("samples_per_second", "steps_per_allreduce_mean", "blocked_ms_mean", "wall_seconds"):
        assert first[key] == pytest.approx(last[key], rel=0.02), key
    assert first["samples_per_second"] == pytest.approx(first["samples"] / first["wall_seconds"], rel=0.1)


def test_the_pooled_records_count_every_step_and_all_time_once(tmp_path):
    loops = train(tmp_path, training={"checkpoint_every_epochs": 0.5}, lasgd=LASGDSettings(tau_max=5))
    pooled = records(tmp_path, "pooled")
    steps = [step for rank in range(4) for step in records(tmp_path, "step", rank)]
    assert pooled[-1]["samples"] == loops[0].algorithm.progress.samples == 8 * len(steps)
    loss_sum = sum(each["loss"] * each["num_samples"] for each in pooled if each["loss"])
    assert loss_sum == pytest.approx(sum(8 * step["loss"] for step in steps))
    sent = fmean(loop.algorithm.stats.bytes_on_wire for loop in loops)
    assert sum(each["bytes_on_wire"] for each in pooled) == pytest.approx(sent, rel=1e-3)
    phases = sum(each["compute_seconds"] + each["blocked_seconds"] for each in pooled)
    assert phases == pytest.approx(fmean(loop.wall_seconds for loop in loops))


def test_equal_models_get_equal_scores(tmp_path):
    train(tmp_path, algorithm="localsgd", slowness=None, optimizer=OptimizerSettings(base_lr=1e-12))
    for record in records(tmp_path, "evaluation"):
        assert len(set(record["headline_by_rank"])) == 1


def test_observations_that_pile_up_are_skipped_and_change_nothing(tmp_path, monkeypatch, caplog):
    held, counts = [], []
    take_copies = job_figures.Evaluator.take_copies

    def remember(evaluator):
        copies = take_copies(evaluator)
        held.append((evaluator, weakref.ref(copies.own)))
        counts.append(sum(owner is evaluator and own() is not None for owner, own in held))
        return copies

    monkeypatch.setattr(job_figures.Evaluator, "take_copies", remember)
    monkeypatch.setattr(job_figures, "_MAX_OBSERVED_ELEMENTS", 0)
    straggling = {"slowness": (1.0, 1.0, 1.0, 30.0), "lasgd": LASGDSettings(tau_max=50)}
    rare, often = (train(tmp_path / str(every), every=every, **straggling) for every in (2.0, 0.1))
    for first, second in zip(rare, often, strict=True):
        assert first.wall_seconds == second.wall_seconds
        torch.testing.assert_close(first.model.state_dict(), second.model.state_dict(), rtol=0, atol=0)
    assert max(counts) == job_figures._MAX_OBSERVATIONS + 1
    samples = [each["samples"] for each in records(tmp_path / "0.1", "evaluation")]
    assert samples == sorted(samples)
    assert 0 < caplog.text.count("is skipped") == 20 - len(samples)


def test_a_validation_set_without_a_readable_sample_is_one_line(tmp_path, monkeypatch):
    monkeypatch.setattr(ImageClassification, "validation_batches", lambda _: iter(()))
    with pytest.raises(Aborted, match="no validation sample can be read") as raised:
        train(tmp_path, every=0.25)
    assert raised.value.exit_code == 2


def test_the_shown_samples_are_those_of_the_recorded_model(tmp_path, monkeypatch):
    scored, shown = [], []

    def count(*_):
        scored.append(len(scored))
        return scored[-1]

    def prepare(loop):
        if loop.communicator.rank == 0:
            loop.view = Mock(evaluation=lambda _, samples: shown.append(samples))

    monkeypatch.setattr(ImageClassification, "samples", count)
    # The straggler reaches several evaluations in one step.
    train(tmp_path, every=0.1, slowness=(1, 1, 1, 30), lasgd=LASGDSettings(tau_max=50), prepare=prepare)
    assert shown == list(range(20))


@pytest.mark.slow_except("asynchronous-process", "synchronous-host")
@pytest.mark.parametrize("worker", ["process", "host"])
@pytest.mark.parametrize("form", ["asynchronous", "synchronous"])
def test_every_evaluation_of_easgd_scores_the_centre(form, worker, tmp_path):
    # This centre hardly moves, while the workers learn.
    options = f"--algorithm easgd --centre-update {form} --moving-rate 1e-6 --worker {worker}"
    train(tmp_path, every=0.5, options=options, ranks_per_host=2)
    *observed, last = (each["validation_loss"] for each in records(tmp_path, "evaluation"))
    assert observed == pytest.approx([last] * 3, rel=1e-4)


def test_an_observation_sends_only_the_buffers_that_differ(tmp_path, monkeypatch):
    lengths = set()
    average_async = SimulatedObserver.average_async

    def measure(observer, buffer, name):
        if name.endswith("buffers"):
            lengths.add(len(buffer))
        return average_async(observer, buffer, name)

    def prepare(loop):
        loop.model.table += 10 * (loop.communicator.rank + 1)

    monkeypatch.setattr(SimulatedObserver, "average_async", measure)
    loops = train(tmp_path, prepare=prepare, **WITH_STATISTICS)
    assert lengths == {len(loops[0].model.table)}
    assert loops[3].model.table[0] == 40
