"""Calls that were written for commit fa42fe1, and that need an adapter today, still give the right results."""

from __future__ import annotations

import json
import pickle
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn

from pushreduce import algorithms, settings_file
from pushreduce.algorithms.averaged_gradients import average_gradients
from pushreduce.command_line import parse
from pushreduce.communication.base import Communicator
from pushreduce.communication.simulated import SimulatedCluster
from pushreduce.communication.topology import build_topology
from pushreduce.settings import DataSettings, LASGDSettings, Settings, SGPSettings, TrainingSettings, check
from pushreduce.simulation import plan_view, planning
from pushreduce.training.curves import draw_curves
from pushreduce.training.loop import TrainingLoop
from pushreduce.training.metrics import MetricsRecord, read_records
from pushreduce.training.milestones import Milestones
from pushreduce.training.run_directory import RunDirectory
from pushreduce.training.summary import summarise
from pushreduce.training.view import RunView
from pushreduce.workloads import TrainBatches, Workload, build_workload
from pushreduce.workloads.batches import Request
from pushreduce.workloads.image_files import CorruptImageError, ImageFiles, read_image
from pushreduce.workloads.synthetic_images import open_synthetic

DATA = DataSettings("synthetic", model="mlp", batch_size_per_rank=4, image_size=2, num_synthetic_samples=32)


def test_settings_keep_their_positional_order_and_their_sections() -> None:
    sgp = SGPSettings(1, "ring", wire_dtype="bfloat16")
    settings = replace(Settings("sgp", sgp=sgp, data=DATA), seed=3)
    settings = replace(settings, data=replace(settings.data, image_size=5))
    check(settings)
    assert (settings.sgp, settings.sgp.tau, settings.of_algorithm.wire_dtype) == (sgp, 1, "bfloat16")
    assert (settings.of_workload.image_size, settings.of_workload.num_synthetic_samples) == (5, 32)
    assert settings_file.from_yaml(settings_file.to_yaml(settings), source="text") == settings
    assert pickle.loads(pickle.dumps(DATA)).image_size == 2
    options = "--algorithm sgp --wire-dtype float16 --dataset synthetic --image-size 9 --num-loader-workers 0"
    parsed = parse(options.split())
    assert (parsed.sgp.wire_dtype, parsed.data.image_size, parsed.data.model) == ("float16", 9, "cnn")


@pytest.mark.parametrize("name", ["allreduce", "lasgd", "sgp"])
def test_build_algorithm_and_its_statistics(name: str) -> None:
    def run_rank(communicator: Communicator) -> algorithms.Stats:
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        algorithm = algorithms.build_algorithm(Settings(name), model, optimizer, communicator)
        assert isinstance(algorithm, algorithms.Algorithm)
        assert isinstance(communicator, Communicator)
        for _ in range(3):
            model(torch.ones(2)).sum().backward()
            algorithm.step(1)
        algorithm.finish()
        return algorithm.stats

    stats, _ = SimulatedCluster(2).run(run_rank)
    assert (bool(stats.steps_per_allreduce), bool(stats.staleness)) == (name == "lasgd", name == "sgp")
    assert stats.messages_kept_back == 0


def test_broadcast_from_any_rank_and_average_gradients_and_mailbox() -> None:
    def run_rank(communicator: Communicator) -> None:
        rank, other = communicator.rank, 1 - communicator.rank
        value = torch.tensor([float(rank)])
        communicator.broadcast(value, "value", root=1)
        assert value.item() == 1

        model = nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        algorithm = algorithms.LASGD(model, optimizer, communicator, LASGDSettings(5))
        model(torch.tensor([2.0 * rank])).sum().backward()
        average_gradients(algorithm, 1).apply()
        assert model.weight.grad.item() == 1

        mailbox = communicator.open_mailbox(build_topology("ring", 2), num_payload_bytes=4, num_slot_rounds=1)
        assert mailbox.reserve(0, other)
        mailbox.outgoing()[:] = rank + 1
        mailbox.send(0, [other], 0.5)
        received = []
        mailbox.wait(lambda: bool(received), 0, lambda message: received.append(message.payload.tolist()))
        assert received == [[other + 1] * 4]

    SimulatedCluster(2).run(run_rank)


def test_workloads_take_their_image_settings_from_the_data_settings() -> None:
    workload = build_workload(DATA, seed=0, rank=0, size=1)
    assert isinstance(workload, Workload)
    batch = next(workload.train_batches())
    assert (workload.num_train_samples, batch.inputs.shape) == (32, (4, 3, 2, 2))
    images, captions = workload.describe_predictions(workload.build_model(), batch, 2)
    assert len(images) == len(captions) == 2
    assert next(TrainBatches(open_synthetic(DATA, 0).train, 5, seed=0, rank=0)).num_samples == 5


def test_image_files_are_read_by_their_paths(tmp_path: Path) -> None:
    good, bad = tmp_path / "good.png", tmp_path / "bad.png"
    Image.new("L", (9, 9)).save(good)
    bad.write_text("not an image")
    assert read_image(str(good)).mode == "RGB"
    with pytest.raises(CorruptImageError, match=r"bad\.png"):
        read_image(str(bad))
    files = ImageFiles([str(good), str(bad)], np.array([0, 1]), 4, skip_corrupt=True)
    loaded = files[Request(np.array([0, 1]), None)]
    assert (loaded.batch.inputs.shape, loaded.skipped_files) == ((1, 3, 4, 4), (str(bad),))


def test_a_training_loop_that_is_assembled_by_hand_resumes(tmp_path: Path) -> None:
    def train(settings: Settings) -> TrainingLoop:
        def run_rank(communicator: Communicator) -> TrainingLoop:
            workload = build_workload(settings.data, seed=0, rank=0, size=1)
            directory = RunDirectory.create(settings, communicator)
            model = workload.build_model()
            loop = TrainingLoop(settings, communicator, workload, model, directory, torch.device("cpu"))
            assert loop.run()
            return loop

        return SimulatedCluster(1).run(run_rank)[0]

    settings = Settings(run_dir=str(tmp_path), data=DATA, training=TrainingSettings(1.0))
    assert train(settings).newest_checkpoint.name == "0001-step-8"
    assert train(replace(settings, resume=True, training=TrainingSettings(2.0))).resumed_from_samples == 32
    assert settings_file.load(tmp_path / "settings.yaml").data.image_size == 2


def test_records_are_written_shown_and_drawn(runs_of, tmp_path: Path) -> None:
    lines = (runs_of("fa42fe1") / "lasgd" / "metrics.rank0.jsonl").read_text().splitlines()
    directory = RunDirectory(tmp_path)
    record = MetricsRecord(directory.metrics(0))
    view = RunView(Settings(), directory, num_samples=64, resumed_from_samples=0)
    for facts in map(json.loads, lines):
        if facts.pop("kind") == "step":
            record.step(**facts)
            view.step({"kind": "step", **facts})
        else:
            facts["steps_per_allreduce"] = {1: 8}
            view.evaluation(record.evaluation(**facts), predictions=(torch.rand(1, 1, 2, 2), ["0/1"]))
    record.close()
    *_, last = read_records(directory.metrics(0))
    assert last["steps_per_allreduce"] == {1: 8}
    summary = summarise(read_records(directory.metrics(0)))
    assert summary["images_per_second"] > 0
    view.close(summary)
    draw_curves(tmp_path, directory.curves_png, labels=["mine"])
    assert directory.curves_png.exists()


def test_plans_need_no_accuracies() -> None:
    one = planning.Interval(1.0, 1.0, 1.0)
    predictions = [planning.Prediction(planning.SGD_AR, 4, 1, one, one, one, 1.0)]
    assert planning.choose(predictions).variant in planning.VARIANTS
    assert plan_view.to_csv(predictions).splitlines()[1].startswith("SGD-AR,4,1,")


def test_a_call_that_fits_no_signature_reports_the_current_one() -> None:
    assert Milestones(TrainingSettings(), 10).next == 10
    with pytest.raises(TypeError, match="global_batch_size"):
        Milestones(TrainingSettings())
