"""A step of the loop never waits for the device. The tests check this on the CPU by counting reads of tensors."""

from __future__ import annotations

import gzip
import json
import math
from collections import Counter
from dataclasses import replace
from pathlib import Path

import greenlet
import pytest
import torch
from small_loop import SETTINGS, build
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from pushreduce import algorithms
from pushreduce.communication.simulated.communicator import Aborted, SimulatedCluster
from pushreduce.research.training.compute.device_batches import DeviceBatches
from pushreduce.research.training.reporting import pending_losses
from pushreduce.research.training.reporting.metrics import read_records
from pushreduce.research.training.reporting.pending_losses import PendingLosses
from pushreduce.research.training.settings.optimizer import OptimizerSettings
from pushreduce.workloads import build_workload


class CountReads(TorchDispatchMode):
    """Counts the scalar reads that would wait for a device, such as `item`, `tolist`, `bool` and `float`."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 0

    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        if function is torch.ops.aten._local_scalar_dense.default:
            self.count += 1
        return function(*arguments, **(keywords or {}))


@pytest.mark.slow_except("none-*", "float16-allreduce", "float16-lasgd")
@pytest.mark.parametrize("name", algorithms.specs())
@pytest.mark.parametrize("autocast", ["none", "float16"])
def test_a_step_of_the_loop_reads_nothing_from_the_device(tmp_path, monkeypatch, name, autocast) -> None:
    """Uses one rank and ignores reads inside the algorithm's own step. Losses are read eight at a time."""
    monkeypatch.setattr(pending_losses, "_INTERVAL_SECONDS", math.inf)
    training = replace(SETTINGS.training, autocast=autocast)
    settings = replace(
        SETTINGS, algorithm=name, training=training, optimizer=OptimizerSettings(ema_decay=0.9)
    )

    def body(communicator):
        loop = build(settings, communicator, tmp_path)
        loop._clock_started = 0.0
        step_of_algorithm = loop.algorithm.step

        def unwatched(num_samples: int, **loss: int) -> None:
            with _disable_current_modes():
                step_of_algorithm(num_samples, **loss)

        loop.algorithm.step = unwatched
        counts = []
        for _ in range(16):
            with CountReads() as reads:
                loop._step()
            counts.append(reads.count)
        return counts

    (counts,) = SimulatedCluster(1).run(body)
    without_fetches = [count for step, count in enumerate(counts, start=1) if step % 8]
    assert without_fetches == [0] * 14


READERS = "item tolist cpu numpy __bool__ __float__ __int__ __index__".split()


@pytest.mark.slow_except("lasgd", "sgp", "localsgd", "pipesgd")
@pytest.mark.parametrize("name", algorithms.specs())
def test_a_step_reads_nothing_from_the_device_with_several_ranks(tmp_path, monkeypatch, name) -> None:
    """The ranks take turns in one thread, so the test wraps the reading methods and counts per rank."""
    monkeypatch.setattr(pending_losses, "_INTERVAL_SECONDS", math.inf)
    watched: set[greenlet.greenlet] = set()
    num_reads: Counter[greenlet.greenlet] = Counter()

    def counting(read):
        def counted(tensor, *arguments, **keywords):
            num_reads[greenlet.getcurrent()] += greenlet.getcurrent() in watched
            return read(tensor, *arguments, **keywords)

        return counted

    for reader in READERS:
        monkeypatch.setattr(torch.Tensor, reader, counting(getattr(torch.Tensor, reader)))

    def body(communicator):
        loop = build(replace(SETTINGS, algorithm=name), communicator, tmp_path)
        loop._clock_started = 0.0
        step_of_algorithm, own = loop.algorithm.step, greenlet.getcurrent()

        def unwatched(num_samples: int, **loss: int) -> None:
            watched.discard(own)
            step_of_algorithm(num_samples, **loss)
            watched.add(own)

        loop.algorithm.step = unwatched
        for step in range(1, 17):
            before = num_reads[own]
            watched.add(own)
            loop._step()
            watched.discard(own)
            assert num_reads[own] - before == (step % 8 == 0), f"step {step}"  # one fetch of eight losses
        loop.algorithm.finish()

    SimulatedCluster(4).run(body)


class SlowCopy:
    """Behaves like the `HostCopy` of a tensor on an accelerator."""

    is_in_flight = True

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = tensor

    def wait(self) -> torch.Tensor:
        return self._tensor


def test_losses_are_copied_from_an_accelerator_asynchronously(monkeypatch) -> None:
    monkeypatch.setattr("pushreduce.communication.interface.host_copy.HostCopy", SlowCopy)
    fetched = []
    pending = PendingLosses(lambda loss, facts: fetched.append(facts["step"]))

    def take(step: int, loss: float) -> None:
        pending.add(torch.tensor(loss), {"step": step, "wall_seconds": 0.0})

    for step in range(1, 16):
        take(step, 1.0)
    assert fetched == []  # The first eight are in flight, and the CPU has not waited for them.
    take(16, float("nan"))
    assert fetched == list(range(1, 9))
    with pytest.raises(FloatingPointError, match="nan at step 16"):
        pending.fetch_all()
    assert fetched == list(range(1, 16))


def test_losses_are_fetched_together_in_order_and_none_is_lost(tmp_path: Path) -> None:
    fetched = []
    pending = PendingLosses(lambda loss, facts: fetched.append((loss, facts["step"])))
    for step in range(1, 8):
        pending.add(torch.tensor(float(step)), {"step": step, "wall_seconds": 0.001 * step})
    assert fetched == []
    with CountReads() as reads:
        pending.add(torch.tensor(8.0), {"step": 8, "wall_seconds": 0.008})
    assert reads.count <= 1 + 8  # On a CPU, tolist() reads each element. On a device, it is one copy.
    assert fetched == [(float(step), step) for step in range(1, 9)]
    pending.fetch()
    assert len(fetched) == 8


def test_a_loss_that_is_not_finite_ends_the_run_before_anything_is_saved(tmp_path: Path) -> None:
    def body(communicator):
        loop = build(replace(SETTINGS, algorithm="allreduce"), communicator, tmp_path)
        loss_of = loop.workload.loss

        def poisoned(model, batch):
            loss = loss_of(model, batch)
            return loss * float("nan") if loop.num_steps == 20 else loss

        loop.workload.loss = poisoned
        loop.run()

    with pytest.raises(Aborted, match=r"nan at step 21|not finite") as caught:
        SimulatedCluster(2).run(body)
    assert caught.value.exit_code == 2
    steps = [r["step"] for r in read_records(tmp_path / "run" / "metrics.rank0.jsonl") if r["kind"] == "step"]
    assert steps == list(range(1, len(steps) + 1))
    assert len(steps) <= 20
    assert not list((tmp_path / "run" / "checkpoints").glob("*"))


def test_a_profile_names_the_phases(tmp_path: Path) -> None:
    training = replace(SETTINGS.training, profile_steps=2)

    def body(communicator):
        assert build(replace(SETTINGS, training=training), communicator, tmp_path).run()

    SimulatedCluster(2).run(body)
    with gzip.open(tmp_path / "run" / "profile" / "rank0.pt.trace.json.gz", "rt") as file:
        names = [event.get("name") for event in json.load(file)["traceEvents"]]
    for phase in ("load", "forward_backward", "algorithm_step", "local_update", "communication", "blocked"):
        assert names.count(phase) >= 2


def test_the_state_counts_returned_batches_but_not_prefetched_ones() -> None:
    """Without a GPU nothing is prefetched, and the state covers exactly the batches that were returned."""
    workload = build_workload(SETTINGS.data, SETTINGS.of_workload, seed=0, rank=0, size=1)
    batches = DeviceBatches(workload.train_batches(), torch.device("cpu"), torch.float32)
    first = [next(batches).targets.tolist() for _ in range(3)]
    state = batches.state_dict()
    expected = [next(batches).targets.tolist() for _ in range(2)]
    again = DeviceBatches(workload.train_batches(), torch.device("cpu"), torch.float32)
    again.load_state_dict(state)
    assert [next(again).targets.tolist() for _ in range(2)] == expected
    assert first[0] != expected[0]
