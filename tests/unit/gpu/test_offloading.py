"""Counts the peak memory of `streaming` on a fake GPU, in copies of the weights beyond those of one machine alone."""

import gc
from dataclasses import replace
from pkgutil import resolve_name

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from slow_cases import slow
from small_loop import SETTINGS, build
from torch import nn

from pushreduce import DistributedOptimizer
from pushreduce.algorithms.auto.candidates import streaming
from pushreduce.communication.simulated.cluster.model import ClusterModel
from pushreduce.communication.simulated.cluster.transport import simulated_cluster
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.settings.command_line import with_algorithm

WIDTH, NUM_LAYERS = 256, 8
MODEL_BYTES = 4 * 2 * NUM_LAYERS * WIDTH**2
PIECES = (
    "algorithms.auto.measurement._MAX_ELEMENTS",
    "algorithms.localsgd.replicas._PIECE_ELEMENTS",
    "algorithms.streaming.whitening._BATCH_ELEMENTS",
    "communication.interface.flat._PIECE_ELEMENTS",
    "communication.interface.flat._STAGED_ELEMENTS",
    "communication.interface.compressed_average._MAX_CHUNK_ELEMENTS",
    "communication.interface.staging._MIN_ELEMENTS",
    "compression.link_probe.MAX_ELEMENTS",
    "research.training.checkpointing.stored_once._PIECE_ELEMENTS",
    "research.training.reporting.update_size._MAX_SENT_ELEMENTS",
)


@pytest.fixture(autouse=True)
def pieces_in_proportion(monkeypatch):
    """With these pieces, the model of one million parameters stands for one of 128 million."""
    for path in PIECES:
        monkeypatch.setattr(f"pushreduce.{path}", resolve_name(f"pushreduce.{path}") // 128)
    monkeypatch.setattr("pushreduce.algorithms.streaming.whitening._MAX_BLOCK_ROWS", 16)


def run(algorithm, settings, capacities=(1e3, 1e3)):
    """Returns each rank's extra copies, weights and settings. Half of the model is one embedding."""

    def body(communicator, gpu):
        torch.manual_seed(0)
        layers = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(NUM_LAYERS))
        model = nn.Sequential(nn.Embedding(NUM_LAYERS * WIDTH, WIDTH), *layers).to(CUDA)
        gpu.capacity = capacities[communicator.rank] * MODEL_BYTES
        inner = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = DistributedOptimizer(inner, model, algorithm, communicator=communicator, **settings)
        generator = torch.Generator().manual_seed(communicator.rank)
        for step in range(7):
            communicator.clock.sleep(0.3)  # `streaming` starts with the choice for 1 s, and has to switch.
            for each in model.parameters():
                each.grad = (each.grad if step else torch.zeros_like(each)).normal_(generator=generator)
            optimizer.step()
        with optimizer.consensus():
            optimizer.state_dict()
            weights = torch.cat([each.detach().cpu().flatten() for each in model.parameters()])
        return gpu.peak_bytes / MODEL_BYTES - 2, weights, optimizer.algorithm.settings

    cluster = simulated_cluster(
        ClusterModel(2, 2.5 * MODEL_BYTES / 4, latency_seconds=1e-4, step_seconds=0.3)
    )
    gc.disable()  # Memory that only a collection frees could stay for any time.
    try:
        return run_on_fake_gpus(cluster, body)
    finally:
        gc.enable()


@pytest.mark.parametrize(
    ("capacities", "offloads", "max_copies"),
    [((3, 1e3), True, 0.25), slow((7.5, 7.5), False, 4), slow((1e3, 1e3), False, 4)],
)
def test_streaming_offloads_if_one_gpu_has_no_room(capacities, offloads, max_copies):
    for copies, _, settings in run("streaming", {}, capacities):
        print(f"{copies:.2f} extra copies with {settings}")
        assert (settings.offload, settings.outer) == (offloads, "scaled")
        assert copies <= max_copies


@pytest.mark.slow
@pytest.mark.parametrize(("offloads", "max_copies"), [(True, 0.25), slow(False, 4)])
def test_the_peak_of_train_includes_evaluations_and_checkpoints(tmp_path, monkeypatch, offloads, max_copies):
    def build_mlp(image_shape, num_classes):
        hidden = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2 * NUM_LAYERS - 1))
        return nn.Sequential(
            nn.Flatten(), nn.Linear(3 * 8 * 8, WIDTH), *hidden, nn.Linear(WIDTH, num_classes)
        )

    monkeypatch.setattr("pushreduce.workloads.images.models._build_mlp", build_mlp)
    training = replace(SETTINGS.training, epochs=0.24, evaluate_every_epochs=0.12, checkpoint_every_steps=3)
    settings = with_algorithm(replace(SETTINGS, training=training), streaming(4, 1, 4, offloads).options)

    def body(communicator, gpu):
        loop = build(settings, communicator, tmp_path, CUDA)
        assert loop.run()
        # One machine has the weights, the gradients and SGD's momentum.
        return gpu.peak_bytes / (4 * loop.algorithm.parameters.num_elements) - 3

    copies = max(run_on_fake_gpus(SimulatedCluster(2), body))
    print(f"{copies:.2f} extra copies in train")
    assert copies <= max_copies
    assert len(list((tmp_path / "run" / "checkpoints").iterdir())) == 2


def test_scoring_other_weights_needs_no_second_copy_on_the_gpu(tmp_path, monkeypatch):
    def build_mlp(image_shape, num_classes):
        hidden = (nn.Linear(WIDTH, WIDTH) for _ in range(NUM_LAYERS))
        return nn.Sequential(nn.Flatten(), nn.Linear(3 * 64, WIDTH), *hidden, nn.Linear(WIDTH, num_classes))

    monkeypatch.setattr("pushreduce.workloads.images.models._build_mlp", build_mlp)

    def body(communicator, gpu):
        loop = build(SETTINGS, communicator, tmp_path, CUDA)
        held = loop.rank_model
        own, before = held.copy_weights(), gpu.num_bytes
        with held.holding(torch.zeros_like(own)):
            assert gpu.num_bytes - before < own.nbytes / 4
            assert not any(parameter.any() for parameter in loop.model.parameters())
        assert torch.equal(held.copy_weights(), own)
        loop.record.close()

    run_on_fake_gpus(SimulatedCluster(1), body)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outer", "changes", "tolerance"),
    [("nesterov", {}, 0), ("whitened", {"compression": "none"}, 1e-5), ("scaled", {}, 1e-5)],
    ids=["nesterov", "whitened", "scaled"],
)
def test_offloading_does_not_change_the_result(outer, changes, tolerance):
    """The copy of a block on the GPU has other strides, so whitening sums its elements in another order.

    On some processors, that moves values across the borders between the levels of a rounded message.
    """
    on_gpu, offloaded = (
        run("localsgd", streaming(6, 2, 4, each, outer=outer).settings | changes)[0][1]
        for each in (False, True)
    )
    assert torch.dist(offloaded, on_gpu) <= tolerance * on_gpu.norm()


@pytest.mark.parametrize("offloads", [True, slow(False)])
def test_hosts_at_their_own_pace_prefetch_and_use_every_batch_once(tmp_path, offloads):
    options = f"{streaming(2, 1, 4, offloads).options} --pace own --worker host"
    settings = with_algorithm(SETTINGS, options)

    def body(communicator, gpu):
        loop = build(settings, communicator, tmp_path, CUDA)
        step = loop._step

        def timed_step():
            gpu.compute(0.1 if communicator.rank < 2 else 0.3)
            step()

        loop._step = timed_step
        assert loop.run()
        return loop.num_steps, loop.algorithm.progress.samples

    (fast, samples), _, (slow_steps, _) = run_on_fake_gpus(SimulatedCluster(3, ranks_per_host=2), body)
    assert samples == SETTINGS.images.num_synthetic_samples
    assert fast > 2 * slow_steps
