"""CUDA graphs, cuDNN's trials, a memory fraction and other processes, as far as the fake GPU can play them."""

from types import SimpleNamespace

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from fake_streams import Event

from pushreduce.algorithms.auto.memory import MemoryWatch
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.algorithms.worker.hook_link import HookLink
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.devices import gpu_memory
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.setting import compression_named
from pushreduce.gradients.hooks.bucket_averager import BucketAverager
from pushreduce.optimizer.collectives.process_group import ProcessGroupOverMPI
from pushreduce.optimizer.speed.step_clock import StepClock

GB = 1 << 30


def begin_capture(patch):
    """Makes every use of an event an error, as it is for a timed one while a graph is captured."""
    patch.setattr(torch.cuda, "is_current_stream_capturing", lambda: True)
    for method in ("record", "query", "synchronize"):
        patch.setattr(Event, method, lambda *_: pytest.fail("an event was used during the capture"))


def test_the_timers_stand_still_during_a_capture():
    def body(communicator, gpu):
        stopwatch = coordinator_of(communicator).stopwatch
        clock = StepClock(stopwatch, CUDA)
        laps = []

        def step(*, waits_for_gpu):
            with clock.computing(laps.append):
                gpu.compute(0.1)
                with stopwatch.waiting("link", CUDA):
                    gpu.compute(0.01)
            clock.end_step(waits_for_gpu=waits_for_gpu)

        step(waits_for_gpu=False)
        with pytest.MonkeyPatch.context() as patch:
            begin_capture(patch)
            step(waits_for_gpu=True)
        step(waits_for_gpu=True)
        return laps

    assert run_on_fake_gpus(SimulatedCluster(1), body) == [pytest.approx([0.1, 0.1], abs=1e-3)]


def test_a_captured_hook_averages_as_ddp_does_or_refuses(monkeypatch):
    monkeypatch.setattr(
        "pushreduce.gradients.hooks.bucket_averager.allreduce_hook", lambda group, bucket: (group, bucket)
    )

    def body(communicator, gpu):
        buffer = torch.ones(8).to(CUDA)
        bucket = SimpleNamespace(buffer=lambda: buffer)
        on_nccl, on_ours = (
            BucketAverager(HookLink(group, communicator, communicator), compression_named("auto"))
            for group in ("nccl", ProcessGroupOverMPI(coordinator_of(communicator)))
        )
        with pytest.MonkeyPatch.context() as patch:
            begin_capture(patch)
            assert on_nccl.average(bucket) == ("nccl", bucket)
            with pytest.raises(UsageError, match="--trusted-network"):
                on_ours.average(bucket)

    run_on_fake_gpus(SimulatedCluster(1), body)


@pytest.mark.parametrize(
    ("others", "fraction", "pool", "free", "peak"),
    [(0, 1.0, 0, 34, 10), (0, 0.5, 0, 15, 10), (0, 1.0, 4, 30, 6), (12, 1.0, 0, 14, 10)],
    ids=["alone", "fraction", "graph", "shared"],
)
def test_only_memory_that_the_process_can_get_counts_as_free(others, fraction, pool, free, peak, monkeypatch):
    """The process has allocated 5 of 40 GB, reserved 11, and holds one more for its context."""
    segments = [
        {"device": device, "segment_pool_id": pool_id, "total_size": size * GB, "allocated_size": 0}
        for device, pool_id, size in [(0, (0, 1), pool), (0, (0, 0), 2), (1, (0, 1), 9)]
    ]
    answers = {
        "mem_get_info": ((28 - others) * GB, 40 * GB),
        "memory_allocated": 5 * GB,
        "memory_reserved": 11 * GB,
        "max_memory_allocated": 10 * GB,
        "get_per_process_memory_fraction": fraction,
        "get_allocator_backend": "native",
        "memory_snapshot": segments,
    }
    for name, answer in answers.items():
        monkeypatch.setattr(torch.cuda, name, lambda *_, answer=answer: answer)
    assert (gpu_memory.free_bytes(CUDA), gpu_memory.peak_bytes(CUDA)) == (free * GB, peak * GB)


@pytest.mark.parametrize("has_trials", [True, False])
def test_cudnns_trials_count_only_until_the_next_passes(has_trials, monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", has_trials)

    def body(communicator, gpu):
        gpu.capacity = 1 << 20
        weights = torch.zeros(1 << 10).to(CUDA)
        watch = MemoryWatch([weights], torch.optim.SGD([weights]))
        rooms = []
        for num_elements in (1 << 18, 1 << 12):
            torch.empty(num_elements, device=CUDA)
            watch.end_passes(held=0.0)
            watch.end_step(held=0.0)
            rooms.append(watch.room(0.0, has_trained=True, are_uneven=None).in_passes)
        return rooms

    ((first, second),) = run_on_fake_gpus(SimulatedCluster(1), body)
    assert first == 0
    assert second > 200 if has_trials else second == 0
