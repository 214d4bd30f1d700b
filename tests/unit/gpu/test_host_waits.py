"""Every algorithm runs on fake GPUs, gives the CPU's result, and waits for the GPU no more than is recorded here."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from functools import partial

import pytest
import torch
from divided_training import DividedTraining
from fake_device import CUDA, is_on_gpu, run_on_fake_gpus
from gpu_training import STEP_SECONDS, new_model, train, weights_of
from slow_cases import slow
from small_loop import SETTINGS, build
from torch import nn
from torch.utils._pytree import tree_map_only

from pushreduce import DistributedOptimizer, algorithms
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.optimizer.keywords import settings_of
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.settings.optimizer import OptimizerSettings

ALLOWED_WAITS = {"adpsgd": 1, "preduce": 2, "easgd": 2, "parameter-server": 1}
"""The waits in a step. These algorithms change weights in CPU memory, under a lock. All others may not wait at all."""

VARIANTS = [
    *((name, {}) for name in algorithms.specs()),
    ("allreduce", {"compression": "bfloat16"}),
    ("lasgd", {"compression": "float16", "gradient_point": 0.7}),
    ("lasgd", {"staleness": 3}),
    ("sgp", {"staleness": 1}),
    ("sgp", {"compression": "float16", "allreduce_warmup_steps": 6, "momentum_correction": 0.2}),
    ("dpsgd", {"mixing": "after", "correction": "d2"}),
    ("localsgd", {"local_steps": 2, "outer": "slowmo", "allreduce_warmup_steps": 6}),
    ("localsgd", {"local_steps": 2, "staleness": 1, "num_fragments": 2, "compression": "bfloat16"}),
    ("pipesgd", {"staleness": 2, "damped_rank": 4, "compression_rank": 2}),
    ("localsgd", {"local_steps": 2, "outer": "isoloco", "compression": "8bit"}),
    (
        "localsgd",
        {"local_steps": 3, "num_fragments": 3, "staleness": 1, "outer": "whitened", "compression": "8bit"},
    ),
    (
        "localsgd",
        {"local_steps": 3, "num_fragments": 3, "staleness": 1, "outer": "scaled", "compression": "8bit"},
    ),
    ("localsgd", {"local_steps": 2, "outer": "sparseloco", "compression": "topk:0.01", "staleness": 2}),
    ("pipesgd", {"compression": "2bit:hadamard", "look_ahead": 1.0}),
    ("pipesgd", {"compression": "8bit", "forecast": True}),
    ("pipesgd", {"compression": "topk:0.1"}),
    ("lasgd", {"compression": "lowrank:2"}),
    ("powersgd", {"residual": "feedback"}),
    ("easgd", {"communication_period": 1}),
    ("easgd", {"communication_period": 2, "centre_update": "synchronous"}),
]
each_variant = pytest.mark.parametrize(
    ("name", "options"),
    [slow(name, options) if options else (name, options) for name, options in VARIANTS],
    ids=str,
)
NUM_START_UP_STEPS = 4


def allowed_waits(name: str, options: dict) -> int:
    return 0 if options.get("centre_update") == "synchronous" else ALLOWED_WAITS.get(name, 0)


def assert_waits_at_most(allowed: int, waits) -> None:
    assert len(waits) > NUM_START_UP_STEPS
    assert [dict(each) for each in waits[NUM_START_UP_STEPS:] if each.total() > allowed] == []


def run_algorithm(name, options, communicator, gpu, *, worker="process", scales=False):
    """Trains, and continues in a new algorithm from a state on the CPU. Returns the consensus and the sample count."""

    def start():
        model, optimizer = new_model(gpu, fused=scales or None)
        scaler = torch.amp.GradScaler("cuda" if gpu else "cpu", init_scale=8.0) if scales else None
        settings = settings_of(name, options)
        algorithm = build_algorithm(
            name, model, optimizer, communicator, settings, worker=worker, max_grad_norm=0.5, scaler=scaler
        )

        def update(loss) -> None:
            (scaler.scale(loss) if scaler else loss).backward()
            algorithm.step(8)

        return model, algorithm, update

    model, algorithm, update = start()
    train(communicator, gpu, model, update)
    algorithm.finish()
    waits = list(gpu.waits) if gpu else []
    states = tree_map_only(
        torch.Tensor, lambda each: each.cpu().clone(), [model.state_dict(), algorithm.state_dict()]
    )
    algorithm.close()
    model, algorithm, update = start()
    model.load_state_dict(states[0])
    algorithm.load_state_dict(states[1])
    train(communicator, gpu, model, update, 1 + communicator.rank)
    with algorithm.consensus():
        assert all(is_on_gpu(each) == bool(gpu) for each in model.parameters())
        return weights_of(model), algorithm.progress.samples, waits


def compare_with_cpu(name, options, cluster, allowed, **how) -> None:
    on_gpus = run_on_fake_gpus(cluster, lambda ranks, gpu: run_algorithm(name, options, ranks, gpu, **how))
    on_cpus = cluster.run(lambda ranks: run_algorithm(name, options, ranks, None, **how))
    is_timing_dependent = allowed_waits(name, options) > 0 or (
        name in ("lasgd", "sgp") and "staleness" in options
    )
    for (weights, samples, waits), (expected, expected_samples, _) in zip(on_gpus, on_cpus, strict=True):
        assert_waits_at_most(allowed, waits)
        assert samples == expected_samples
        torch.testing.assert_close(weights, expected, rtol=0, atol=0.05 if is_timing_dependent else 1e-5)


@pytest.mark.slow_except("allreduce-{}", "lasgd-{}", "sgp-{}", "adpsgd-{}", "localsgd-{}", "pipesgd-{}")
@each_variant
def test_an_algorithm(name, options) -> None:
    compare_with_cpu(name, options, SimulatedCluster(2), allowed_waits(name, options))


@pytest.mark.parametrize("name", ["lasgd", "pipesgd"])
def test_a_single_rank(name) -> None:
    compare_with_cpu(name, {}, SimulatedCluster(1), 0)


@pytest.mark.slow_except("lasgd")
@pytest.mark.parametrize("name", ["lasgd", "sgp"])
def test_hosts_as_workers(name) -> None:
    compare_with_cpu(name, {}, SimulatedCluster(4, ranks_per_host=2), 0, worker="host")


@pytest.mark.slow_except("allreduce-0", "lasgd-0", "pipesgd-1")
@pytest.mark.parametrize(
    ("name", "allowed"),
    [("allreduce", 0), ("lasgd", 0), ("sgp", 0), ("localsgd", 0), ("pipesgd", 1), ("powersgd", 1)],
)
def test_loss_scaling(name, allowed) -> None:
    """Pipe-SGD and PowerSGD must know whether this rank's samples count before they send its gradient."""
    compare_with_cpu(name, {}, SimulatedCluster(2), allowed, scales=True)


def run_optimizer(name, options, communicator, gpu, *, scales=False):
    model, optimizer = new_model(gpu)
    optimizer = DistributedOptimizer(optimizer, model, name, communicator=communicator, **options)
    scaler = torch.amp.GradScaler("cuda" if gpu else "cpu", init_scale=8.0, enabled=scales)

    def update(loss) -> None:
        scaler.scale(loss).backward()
        optimizer.synchronize()  # On real ranks, backward() does this.
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        scaler.step(optimizer)
        scaler.update()

    train(communicator, gpu, model, update)
    with optimizer.consensus():
        return weights_of(model), gpu.waits if gpu else []


@pytest.mark.slow_except("allreduce-{}", "lasgd-{}", "localsgd-{}")
@each_variant
def test_the_distributed_optimizer(name, options) -> None:
    """The GPU is the default device, as some scripts make it, so a counter that names no device would be on it."""
    results = run_on_fake_gpus(
        SimulatedCluster(2), lambda ranks, gpu: run_optimizer(name, options, ranks, gpu), is_default=True
    )
    for weights, waits in results:
        assert_waits_at_most(allowed_waits(name, options), waits)
        assert torch.equal(weights, results[0][0])


@pytest.mark.parametrize("name", ["allreduce", "lasgd"])
def test_a_grad_scaler_makes_the_distributed_optimizer_wait_once_like_a_plain_one(name) -> None:
    cluster = SimulatedCluster(2)
    (weights, waits), _ = run_on_fake_gpus(
        cluster, lambda ranks, gpu: run_optimizer(name, {}, ranks, gpu, scales=True)
    )
    assert_waits_at_most(1, waits)
    assert torch.equal(
        weights, cluster.run(lambda ranks: run_optimizer(name, {}, ranks, None, scales=True))[0][0]
    )


def test_a_buffer_that_changes_in_every_step_does_not_make_the_host_wait_for_the_update() -> None:
    def body(communicator, gpu):
        model, plain = new_model(gpu)
        step = plain.step
        plain.step = lambda: (step(), gpu.compute(0.05))  # A hook would postpone the copy of the buffers.
        optimizer = DistributedOptimizer(plain, model, "allreduce", communicator=communicator)
        queued_seconds = []

        def update(loss) -> None:
            model.table.add_(1.0 + communicator.rank)
            loss.backward()
            optimizer.synchronize()
            optimizer.step()
            queued_seconds.append(gpu.stream.idle_at - communicator.clock.now())

        train(communicator, gpu, model, update)
        optimizer.finish()
        return model.table.tolist(), queued_seconds, gpu.waits

    for table, queued_seconds, waits in run_on_fake_gpus(SimulatedCluster(2), body):
        assert table == [10.0] * 3
        assert_waits_at_most(0, waits)
        assert queued_seconds[NUM_START_UP_STEPS:] == pytest.approx([0.05] * 5, abs=0.005)


def run_divided(communicator, gpu, name, options, *, changes_buffer=False):
    """Returns the weights, the buffers and the waits of a trainer's divided steps."""
    model, plain = new_model(gpu)
    training = DividedTraining(model, plain, communicator, 2, name, **options)
    batches = torch.randn(9, 2, 8, 16, generator=torch.Generator().manual_seed(0))
    for micro_batches in batches.to(CUDA if gpu else "cpu"):
        with gpu.step() if gpu else nullcontext():
            training.hand_over_if_due()
            with training.divider.accumulating([1, 1], [1, 1], 1.0) as own_rows:
                (gpu.compute if gpu else communicator.clock.sleep)(STEP_SECONDS)
                if changes_buffer:
                    model.table.add_(1.0 + communicator.rank)
                (index,) = own_rows
                with training.divider.last_pass(1.0):
                    model(micro_batches[index]).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            training.update()
    training.end()
    buffers = [buffer.cpu() for buffer in model.buffers()]
    return weights_of(model), buffers, gpu.waits if gpu else []


@pytest.mark.parametrize(
    ("name", "options", "changes_buffer"),
    [
        ("auto", {}, False),
        ("allreduce", {}, True),
        ("allreduce", {"compression": "4bit:factored"}, False),
        slow("allreduce", {"compression": "bfloat16"}, False),
    ],
    ids=str,
)
def test_the_default_step_does_not_wait_and_gives_the_cpus_result(name, options, changes_buffer) -> None:
    run = partial(run_divided, name=name, options=options, changes_buffer=changes_buffer)
    on_gpus = run_on_fake_gpus(SimulatedCluster(2), run, is_default=True)
    expected, _ = SimulatedCluster(2).run(partial(run, gpu=None))
    for weights, buffers, waits in on_gpus:
        # As under DDP's hook, "auto" reads the GPU's times once in a lap of several steps.
        num_laps = sum(each.pop("compression/round_timer.py:take", 0) for each in waits[NUM_START_UP_STEPS:])
        assert num_laps <= (name == "auto")
        assert_waits_at_most(0, waits)
        torch.testing.assert_close((weights, buffers), on_gpus[0][:2], rtol=0, atol=0)
        torch.testing.assert_close((weights, buffers), expected[:2], rtol=0, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "autocast"), [*((name, "none") for name in algorithms.specs()), ("lasgd", "float16")]
)
def test_the_training_loop(tmp_path, name, autocast) -> None:
    settings = replace(
        SETTINGS,
        algorithm=name,
        training=replace(SETTINGS.training, autocast=autocast, epochs=0.7),
        optimizer=OptimizerSettings(ema_decay=0.9, max_grad_norm=1.0),
    )

    def body(communicator, gpu):
        loop = build(settings, communicator, tmp_path, CUDA)
        step = loop._step

        def watched_step() -> None:
            with gpu.step():
                gpu.compute(0.1)
                step()

        loop._step = watched_step
        assert loop.run()
        return gpu.waits

    for rank, waits in enumerate(run_on_fake_gpus(SimulatedCluster(2), body)):
        assert_waits_at_most(allowed_waits(name, {}), waits)
        records = read_records(tmp_path / "run" / f"metrics.rank{rank}.jsonl")
        assert [each["step"] for each in records if each["kind"] == "step"] == list(range(1, len(waits) + 1))
