"""On a GPU, only the time for which the network leaves the device idle counts as blocked. All times are virtual."""

from __future__ import annotations

from dataclasses import replace
from statistics import median

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from gpu_training import STEP_SECONDS, new_model, train
from small_loop import SETTINGS, build

from pushreduce import DistributedOptimizer
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.research.training.reporting.metrics import read_records


def cluster(size: int, seconds: float, large_bytes: int) -> SimulatedCluster:
    """Returns a cluster on which a message of at least `large_bytes` takes `seconds`, and others take almost none."""

    def duration(num_bytes: int, _: int) -> float:
        return seconds if num_bytes >= large_bytes else 1e-6

    return SimulatedCluster(size, average_seconds=duration, put_seconds=duration)


def seconds_per_step(name, options, network_seconds, *, copy_seconds=0.0, reads_loss=False):
    """Returns the duration of a step under `DistributedOptimizer`, and the part that is reported as blocked."""

    def body(communicator, gpu):
        model, optimizer = new_model(gpu)
        optimizer = DistributedOptimizer(optimizer, model, name, communicator=communicator, **options)
        marks = []

        def update(loss) -> None:
            loss.backward()
            if reads_loss:
                torch.cuda.synchronize()
            optimizer.step()
            marks.append((gpu.stream.idle_at, optimizer.algorithm.stats.blocked_seconds))

        train(communicator, gpu, model, update, 15)
        optimizer.finish()
        return [(end - start) / 8 for start, end in zip(marks[6], marks[14], strict=True)]

    return run_on_fake_gpus(cluster(2, network_seconds, 1024), body, copy_seconds=copy_seconds)[0]


@pytest.mark.slow_except("allreduce-options1-*", "lasgd-options3-*", "sgp-options4-*")
@pytest.mark.parametrize(
    ("name", "options", "network_seconds", "blocked_seconds"),
    [
        ("allreduce", {}, 0.002, 0.002),
        ("allreduce", {}, 0.3, 0.3),
        ("lasgd", {}, 0.08, 0.0),
        ("lasgd", {}, 0.3, 0.2),
        ("sgp", {}, 0.02, 0.02),
        ("sgp", {"staleness": 1}, 0.08, 0.0),
    ],
)
def test_blocked_time_is_what_the_network_adds_to_a_step(
    name, options, network_seconds, blocked_seconds
) -> None:
    expected = [STEP_SECONDS + blocked_seconds, blocked_seconds]
    assert seconds_per_step(name, options, network_seconds) == pytest.approx(expected, abs=1e-3)


@pytest.mark.parametrize(("name", "options"), [("sgp", {"staleness": 1}), ("dpsgd", {})])
def test_host_copies_overlap_with_computing(name, options) -> None:
    step_seconds, _ = seconds_per_step(name, options, 0.03, copy_seconds=0.03)
    assert step_seconds == pytest.approx(STEP_SECONDS, abs=1e-3)


def test_a_message_leaves_while_the_script_waits_for_the_gpu() -> None:
    """Only the copy of the received message is exposed, because it starts in `step()`."""
    step_seconds, _ = seconds_per_step("sgp", {"staleness": 1}, 0.07, copy_seconds=0.01, reads_loss=True)
    assert step_seconds == pytest.approx(STEP_SECONDS + 0.01, abs=1e-3)


def run_loop(tmp_path, name, ranks, compute_seconds, loading_seconds=0.0):
    """Returns the median times of rank 0's steps."""
    settings = replace(SETTINGS, algorithm=name, training=replace(SETTINGS.training, epochs=0.5))

    def body(communicator, gpu):
        loop = build(settings, communicator, tmp_path, CUDA)
        loss, prefetch = loop.workload.loss, loop.batches.prefetch

        def slow_loss(model, batch):
            gpu.compute(compute_seconds[communicator.rank])
            return loss(model, batch)

        def slow_prefetch() -> None:
            communicator.clock.sleep(loading_seconds if loop.batches._prefetched is None else 0.0)
            prefetch()

        loop.workload.loss, loop.batches.prefetch = slow_loss, slow_prefetch
        loop.run()

    run_on_fake_gpus(ranks, body, copy_seconds=0.0)
    steps = [
        each for each in read_records(tmp_path / "run" / "metrics.rank0.jsonl") if each["kind"] == "step"
    ]
    assert all(each["compute_seconds"] > 0 for each in steps)
    return [median(each[f"{phase}_seconds"] for each in steps) for phase in ("loading", "compute", "blocked")]


@pytest.mark.slow_except("*-expected2")
@pytest.mark.parametrize(
    ("name", "network_seconds", "loading_seconds", "expected"),
    [
        ("allreduce", 1e-6, 0.05, [0.0, 0.1, 0.0]),
        ("lasgd", 0.3, 0.0, [0.0, 0.1, 0.2]),
        ("lasgd", 0.05, 0.25, [0.15, 0.1, 0.0]),
    ],
)
def test_the_loop_records_the_gpus_times(tmp_path, name, network_seconds, loading_seconds, expected) -> None:
    times = run_loop(tmp_path, name, cluster(2, network_seconds, 10_000), [0.1, 0.1], loading_seconds)
    assert times == pytest.approx(expected, abs=1e-3)


def test_a_slow_gpu_is_named_as_a_straggler(tmp_path, caplog) -> None:
    times = run_loop(tmp_path, "allreduce", cluster(2, 1e-6, 0), [0.1, 0.5])
    assert times == pytest.approx([0.0, 0.1, 0.4], abs=1e-3)
    assert "warning: rank 1 on" in caplog.text
    assert "takes 500.0 ms per step, while the other ranks take 100.0 ms and spend 80 %" in caplog.text
