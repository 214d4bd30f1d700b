"""Tests on the simulated cluster where the training loop ends, what it evaluates and how it resumes."""

from __future__ import annotations

import weakref
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import torch
from small_loop import train
from torch import nn

from pushreduce import algorithms
from pushreduce.algorithms.lasgd.settings import LASGDSettings
from pushreduce.communication.simulated.communicator import Aborted, SimulatedCluster
from pushreduce.research.training.checkpointing import checkpoint
from pushreduce.research.training.evaluate import EvaluationStoppedError, score
from pushreduce.research.training.loop import TrainingLoop
from pushreduce.research.training.model import initial_model
from pushreduce.research.training.rank_model import RankModel
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.run_directory import RunDirectory
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.research.training.settings.run import Settings, run_settings
from pushreduce.research.training.settings.training import EmulationSettings, TrainingSettings
from pushreduce.workloads import build_workload
from pushreduce.workloads.images.settings import ImageSettings
from pushreduce.workloads.images.workload import ImageClassification
from pushreduce.workloads.settings import DataSettings

SETTINGS = run_settings(
    data=DataSettings(dataset="synthetic", batch_size_per_rank=8, model="mlp"),
    images=ImageSettings(image_size=8, num_synthetic_samples=400),
    optimizer=OptimizerSettings(base_lr=0.2),
    training=TrainingSettings(epochs=2.0, checkpoint_every_epochs=1.0),
)


def with_run_dir(tmp_path: Path, **changes) -> Settings:
    return replace(SETTINGS, run_dir=str(tmp_path / "run"), **changes)


@pytest.mark.slow_except("1.0-0", "20.0-1", "20.0-8")
@pytest.mark.parametrize("tau_max", [0, 1, 8])
@pytest.mark.parametrize("slow", [1.0, 20.0])
def test_ends_within_a_global_batch_of_its_epochs(tmp_path, tau_max, slow):
    """This also holds with a slow network and a slow rank, which make the others overestimate the sample count."""
    cluster = SimulatedCluster(4, average_seconds=lambda *_: 0.5)
    settings = with_run_dir(tmp_path, lasgd=LASGDSettings(tau_max=tau_max))
    results = train(cluster, settings, lambda rank: 0.01 * (slow if rank == 3 else 1.0))
    samples = {loop.algorithm.progress.samples for _, loop in results}
    assert len(samples) == 1
    assert all(ended for ended, _ in results)
    assert samples.pop() > 800 - 32


def last_evaluation_and_score_alone(settings: Settings) -> tuple[dict, dict]:
    """Returns the run's last evaluation, and the sums of `model.pt` over the validation set computed on one rank."""
    run = Path(settings.run_dir)
    evaluations = [r for r in read_records(run / "metrics.rank0.jsonl") if r["kind"] == "evaluation"]
    alone = build_workload(settings.data, settings.images, seed=0, rank=0, size=1)
    model = alone.build_model()
    model.load_state_dict(torch.load(run / "model.pt", weights_only=True))
    sums, _ = score(model, alone)
    assert sums["num_samples"] == alone.num_validation_samples
    return evaluations[-1], sums


@pytest.mark.parametrize("algorithm", ["allreduce", "lasgd"])
def test_evaluates_the_final_model_on_every_validation_image_once(tmp_path, algorithm):
    settings = with_run_dir(tmp_path, algorithm=algorithm)
    train(SimulatedCluster(3), settings)
    last, sums = last_evaluation_and_score_alone(settings)
    assert sums["num_samples"] == 100
    assert last["top1_percent"] == pytest.approx(100 * sums["num_correct"] / sums["num_samples"])
    assert last["validation_loss"] == pytest.approx(sums["loss_sum"] / sums["num_samples"], rel=1e-5)


RECIPE = {
    "images": replace(SETTINGS.images, mixup_alpha=0.2, cutmix_alpha=1.0),
    "optimizer": OptimizerSettings(base_lr=0.2, decay_norms_and_biases=False, ema_decay=0.5),
}


@pytest.mark.slow_except("changes1")
@pytest.mark.parametrize("changes", [{"algorithm": "allreduce"}, {"algorithm": "lasgd", **RECIPE}])
def test_a_stopped_run_resumes_exactly(tmp_path, changes):
    """The result is bitwise equal on one simulated rank. tests/end_to_end covers several real ranks."""
    undisturbed = with_run_dir(tmp_path / "a", **changes)
    ((ended, whole),) = train(SimulatedCluster(1), undisturbed)
    assert ended
    stopped = with_run_dir(tmp_path / "b", **changes)
    ((ended, _),) = train(SimulatedCluster(1), stopped, stop_after=37)
    assert not ended
    ((ended, resumed),) = train(SimulatedCluster(1), replace(stopped, resume=True))
    assert ended
    saved = [torch.load(tmp_path / side / "run" / "model.pt", weights_only=True) for side in "ab"]
    for expected, actual in [(whole.model.state_dict(), resumed.model.state_dict()), saved]:
        for name in expected:
            assert torch.equal(actual[name], expected[name]), name
    losses = [
        [
            r["loss"]
            for r in read_records(tmp_path / side / "run" / "metrics.rank0.jsonl")
            if r["kind"] == "step"
        ]
        for side in "ab"
    ]
    assert losses[0] == losses[1]


@pytest.mark.parametrize("algorithm", ["lasgd", "sgp"])
def test_the_moving_average_of_the_consensus_is_evaluated_and_saved(tmp_path, algorithm):
    """The reference is computed here from the mean of all workers after every step."""
    training = TrainingSettings(epochs=1.0)
    settings = with_run_dir(tmp_path, algorithm=algorithm, training=training, **RECIPE)
    seen: list[torch.Tensor] = []  # One entry per rank and step. Equally fast ranks take turns.

    def look(loop, rank):
        if loop.model.training:
            seen.append(torch.cat([p.detach().double().reshape(-1) for p in loop.model.parameters()]))

    results = train(SimulatedCluster(2), settings, lambda rank: 0.01, stop_signal=look)
    assert len(seen) == 2 * 25
    kept = 0.5 ** (16 / 256)  # the decay in one step of both ranks
    weights = kept ** torch.arange(24, -1, -1, dtype=torch.float64)
    means = torch.stack(seen).view(25, 2, -1).mean(dim=1)
    expected = weights @ means / weights.sum()
    saved = torch.load(Path(settings.run_dir) / "model.pt", weights_only=True)
    actual = torch.cat([saved[name].reshape(-1) for name, _ in results[0][1].model.named_parameters()])
    torch.testing.assert_close(actual.double(), expected, rtol=1e-4, atol=1e-5)
    assert (means[-1] - expected).abs().max() > 1e-3
    last, sums = last_evaluation_and_score_alone(settings)
    assert last["validation_loss"] == pytest.approx(sums["loss_sum"] / sums["num_samples"], rel=1e-5)


@pytest.mark.slow
def test_batch_norm_reestimated_scores_like_the_saved_model(tmp_path, monkeypatch):
    def build_model(self):
        layers = [nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 4, 3), nn.BatchNorm2d(4)]
        return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64, 10))

    monkeypatch.setattr(ImageClassification, "build_model", build_model)
    images = replace(SETTINGS.images, num_synthetic_samples=64)
    training = TrainingSettings(epochs=1.0, checkpoint_every_epochs=1.0, batch_norm="reestimate")
    optimizer = replace(SETTINGS.optimizer, ema_decay=0.9)
    settings = with_run_dir(tmp_path, images=images, training=training, optimizer=optimizer)
    train(SimulatedCluster(2), settings)
    last, sums = last_evaluation_and_score_alone(settings)
    assert last["validation_loss"] == pytest.approx(sums["loss_sum"] / sums["num_samples"], rel=1e-4)


def test_a_resumed_run_takes_the_settings_given_now(tmp_path):
    """The resumed run uses its own learning rate, momentum and weight decay, not those in the checkpoint."""
    settings = with_run_dir(tmp_path)
    train(SimulatedCluster(2), settings, stop_after=10)
    changed = replace(
        settings,
        resume=True,
        optimizer=replace(settings.optimizer, momentum=0.5, weight_decay=0.25),
        lasgd=LASGDSettings(elastic_beta=0.5),
    )
    for ended, loop in train(SimulatedCluster(2), changed):
        assert ended
        assert loop.optimizer.param_groups[0]["momentum"] == 0.5
        assert loop.optimizer.param_groups[0]["weight_decay"] == 0.25


@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": "allreduce"},
        {"optimizer": OptimizerSettings(optimizer="adam", base_lr=0.01)},
        {"optimizer": OptimizerSettings(base_lr=0.2, decay_norms_and_biases=False)},
    ],
)
def test_another_algorithm_or_optimizer_is_refused(tmp_path, changes):
    settings = with_run_dir(tmp_path)
    train(SimulatedCluster(2), settings, stop_after=10)
    with pytest.raises(ValueError, match="resume with that option"):
        train(SimulatedCluster(2), replace(settings, resume=True, **changes))


def test_a_checkpoint_older_than_decay_norms_and_biases_resumes_with_the_old_behaviour(tmp_path, monkeypatch):
    """The option changes the order of the optimizer's state."""
    settings = with_run_dir(tmp_path)
    with monkeypatch.context() as earlier:
        earlier.setattr(checkpoint, "with_format", dict)  # Such a manifest had no format version.
        earlier.setattr(
            "pushreduce.research.training.run._fixed_settings",
            lambda _: {"algorithm": "lasgd", "optimizer": "sgd"},
        )
        train(SimulatedCluster(2), settings, stop_after=2)
    other = replace(settings.optimizer, decay_norms_and_biases=False)
    with pytest.raises(ValueError, match="was saved with --decay-norms-and-biases"):
        train(SimulatedCluster(2), replace(settings, resume=True, optimizer=other))
    assert all(ended for ended, _ in train(SimulatedCluster(2), replace(settings, resume=True)))


@pytest.mark.slow_except("lasgd")
@pytest.mark.parametrize("algorithm", ["lasgd", "sgp"])
def test_hosts_as_workers_resume_exactly(tmp_path, algorithm):
    """Three ranks on two hosts resume after one epoch, where the uninterrupted run also synchronised to save."""
    cluster = SimulatedCluster(3, ranks_per_host=2)
    # All batches are full, so learning rates and milestones do not depend on when the ranks agree on the count.
    images = replace(SETTINGS.images, num_synthetic_samples=3 * 128)
    optimizer = OptimizerSettings(base_lr=0.2, schedule="constant")
    changes = {"algorithm": algorithm, "worker": "host", "images": images, "optimizer": optimizer}
    whole = train(cluster, with_run_dir(tmp_path / "a", **changes), lambda rank: 0.01)
    settings = with_run_dir(tmp_path / "b", **changes)
    once = replace(settings.training, epochs=1.0)
    train(cluster, replace(settings, training=once), lambda rank: 0.01)
    resumed = train(cluster, replace(settings, resume=True), lambda rank: 0.01)
    for (_, expected), (ended, loop) in zip(whole, resumed, strict=True):
        assert ended
        assert loop.num_steps == expected.num_steps
        assert loop.algorithm.progress.size == 2
        assert loop.algorithm.worker_of_rank == [0, 0, 1]
        ours, theirs = loop.model.state_dict(), expected.model.state_dict()
        for name in ours:
            torch.testing.assert_close(ours[name], theirs[name])
    last, sums = last_evaluation_and_score_alone(settings)
    assert last["top1_percent"] == pytest.approx(100 * sums["num_correct"] / sums["num_samples"])


def test_processes_resume_from_the_consensus_of_hosts(tmp_path, caplog):
    caplog.set_level("INFO")
    settings = with_run_dir(tmp_path, worker="host")
    train(SimulatedCluster(4, ranks_per_host=2), settings, lambda rank: 0.01, stop_after=10)
    changed = replace(settings, resume=True, worker="process")
    for ended, loop in train(SimulatedCluster(4, ranks_per_host=2), changed, lambda rank: 0.01):
        assert ended
        assert loop.algorithm.progress.size == 4
    assert "by 2 workers on 4 ranks, so the run resumes with 4 ranks from its consensus model" in caplog.text
    assert "drawn anew" not in caplog.text


def test_a_run_resumes_on_other_data_only_if_that_is_allowed(tmp_path):
    settings = with_run_dir(tmp_path)
    train(SimulatedCluster(2), settings, lambda rank: 0.01, stop_after=10)
    changed = replace(settings, resume=True, images=replace(settings.images, num_synthetic_samples=480))
    with pytest.raises(ValueError, match=r"number of training images was 400 .* --allow-other-data"):
        train(SimulatedCluster(2), changed, lambda rank: 0.01)
    train(SimulatedCluster(2), replace(changed, allow_other_data=True), lambda rank: 0.01, stop_after=20)
    assert all(ended for ended, _ in train(SimulatedCluster(3), changed, lambda rank: 0.01))


def test_another_number_of_ranks_resumes_from_the_consensus(tmp_path):
    settings = with_run_dir(tmp_path)
    train(SimulatedCluster(2), settings, lambda rank: 0.01 * (rank + 1), stop_after=10)
    results = train(SimulatedCluster(3), replace(settings, resume=True), lambda _: 0.01)
    assert all(ended for ended, _ in results)
    for rank in range(3):
        records = list(read_records(Path(settings.run_dir) / f"metrics.rank{rank}.jsonl"))
        steps = [record["step"] for record in records if record["kind"] == "step"]
        assert steps == list(range(1, len(steps) + 1))
        if rank == 0:
            for kind in ("step", "pooled", "evaluation"):
                seconds = [record["wall_seconds"] for record in records if record["kind"] == kind]
                assert seconds == sorted(seconds)


def test_parameters_that_diverged_in_the_last_step_are_not_saved(tmp_path):
    settings = with_run_dir(tmp_path)

    def body(communicator):
        cpu = torch.device("cpu")
        workload = build_workload(
            settings.data, settings.images, seed=0, rank=communicator.rank, size=communicator.size
        )
        model = initial_model(settings, workload, cpu)
        run_directory = RunDirectory.create(settings, communicator)

        def after_step():
            # This is the last step of the first epoch, so no loss is computed before the checkpoint.
            if loop.num_steps == 25:
                next(iter(model.parameters())).data.fill_(float("nan"))

        loop = TrainingLoop(settings, communicator, workload, model, run_directory, cpu, after_step)
        loop.run()

    with pytest.raises(Aborted, match="not finite after step 25"):
        SimulatedCluster(2).run(body)
    assert not list((Path(settings.run_dir) / "checkpoints").glob("0*"))


@pytest.mark.parametrize(
    ("algorithm", "size", "num_passes"), [("allreduce", 1, 1), ("easgd", 1, 2), ("lasgd", 2, 2)]
)
def test_a_single_worker_s_model_is_scored_once_if_it_is_the_consensus(
    tmp_path, monkeypatch, algorithm, size, num_passes
):
    passes = []
    monkeypatch.setattr(
        "pushreduce.research.training.evaluator.score", lambda *each: passes.append(None) or score(*each)
    )
    settings = with_run_dir(tmp_path, algorithm=algorithm, training=TrainingSettings(epochs=0.2))
    train(SimulatedCluster(size), settings)
    (record,) = (
        each
        for each in read_records(tmp_path / "run" / "metrics.rank0.jsonl")
        if each["kind"] == "evaluation"
    )
    assert len(passes) == size * (num_passes + 1)  # One more gives the training error.
    if num_passes == 1:
        assert record["headline_by_rank"] == [record["top1_percent"]]


def test_a_stopped_evaluation_leaves_the_model_in_training():
    """Ranks that overestimated the sample count take another step before the checkpoint."""
    workload = build_workload(SETTINGS.data, SETTINGS.images, seed=0, rank=0, size=1)
    model = workload.build_model()
    with pytest.raises(EvaluationStoppedError):
        score(model, workload, lambda: True)
    assert model.training


def evaluations(settings: Settings) -> list[dict]:
    records = read_records(Path(settings.run_dir) / "metrics.rank0.jsonl")
    return [record for record in records if record["kind"] == "evaluation"]


@pytest.mark.slow_except("1-allreduce", "3-lasgd")
@pytest.mark.parametrize("algorithm", ["allreduce", "lasgd"])
@pytest.mark.parametrize("size", [1, 3])
def test_a_stop_during_an_evaluation_saves_first_and_evaluates_after_the_resume(tmp_path, algorithm, size):
    """An evaluation may outlast a job scheduler's grace period. No step or evaluation is lost or repeated."""
    undisturbed, stopped = (with_run_dir(tmp_path / side, algorithm=algorithm) for side in "ab")
    train(SimulatedCluster(size), undisturbed)

    def stop_while_evaluating(loop, rank):
        return 15 if not loop.model.training and rank == size - 1 else None

    results = train(SimulatedCluster(size), stopped, stop_signal=stop_while_evaluating)
    assert not any(ended for ended, _ in results)
    assert evaluations(stopped) == []
    steps = results[0][1].num_steps
    assert [path.name for path in (tmp_path / "b/run/checkpoints").iterdir()] == [f"0001-step-{steps}"]
    results = train(SimulatedCluster(size), replace(stopped, resume=True))
    assert all(ended for ended, _ in results)
    ours, expected = evaluations(stopped), evaluations(undisturbed)
    assert len(ours) == 2
    for key in ("samples", "step", "validation_loss", "top1_percent"):
        assert [record[key] for record in ours] == pytest.approx(
            [record[key] for record in expected], rel=1e-4
        )


def checkpoint_steps(settings: Settings) -> list[int]:
    records = read_records(Path(settings.run_dir) / "metrics.rank0.jsonl")
    return [each["step"] for each in records if each["kind"] == "checkpoint"]


@pytest.mark.slow_except("lasgd-intervals0-*", "allreduce-intervals3-*")
@pytest.mark.parametrize(
    ("algorithm", "intervals", "expected"),
    [
        ("lasgd", {"checkpoint_every_steps": 20}, [20, 40, 50]),
        ("lasgd", {"checkpoint_every_steps": 20, "checkpoint_every_epochs": 1.0}, [20, 25, 40, 50]),
        # The request reaches the other ranks with the next step.
        ("allreduce", {"checkpoint_every_minutes": 0.325}, [21, 42, 50]),
        ("allreduce", {"checkpoint_every_minutes": 0.405, "drain_to_evaluate": True}, [25, 50]),
    ],
)
def test_checkpoints_by_steps_and_by_time(tmp_path, algorithm, intervals, expected):
    training = TrainingSettings(epochs=2.0, **{"checkpoint_every_epochs": None, **intervals})
    emulation = EmulationSettings(emulated_step_seconds=1.0)
    settings = with_run_dir(tmp_path, algorithm=algorithm, training=training, emulation=emulation)
    assert all(ended for ended, _ in train(SimulatedCluster(2), settings))
    assert checkpoint_steps(settings) == expected


@pytest.mark.slow_except("allreduce-process", "lasgd-host")
@pytest.mark.parametrize(
    ("algorithm", "worker"),
    [*((each, "process") for each in algorithms.specs()), ("lasgd", "host")],
)
def test_a_checkpoint_by_time_does_not_end_the_run_or_hide_a_signal(tmp_path, algorithm, worker):
    training = TrainingSettings(epochs=1.0, checkpoint_every_minutes=1e-3)
    emulation = EmulationSettings(emulated_step_seconds=1.0)
    settings = with_run_dir(
        tmp_path, algorithm=algorithm, worker=worker, training=training, emulation=emulation
    )
    cluster = partial(SimulatedCluster, 2, ranks_per_host=2 if worker == "host" else 1)
    results = train(
        cluster(), settings, stop_signal=lambda loop, rank: 15 if rank and loop.num_steps > 9 else None
    )
    assert not any(ended for ended, _ in results)
    assert all(ended for ended, _ in train(cluster(), replace(settings, resume=True)))
    assert len(checkpoint_steps(settings)) > 2


def test_no_copy_of_the_model_outlives_an_evaluation(tmp_path, monkeypatch):
    copies, copy_weights = [], RankModel.copy_weights

    def remember(held):
        copies.append(weakref.ref(own := copy_weights(held)))
        return own

    def look(loop, _):
        assert not loop.model.training or all(each() is None for each in copies)

    monkeypatch.setattr(RankModel, "copy_weights", remember)
    train(SimulatedCluster(1), with_run_dir(tmp_path), stop_signal=look)
    assert len(copies) == 2
