"""Compressed averages on fake GPUs: their results, messages, kernels and memory."""

from itertools import chain, zip_longest
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from slow_cases import slow

from pushreduce.algorithms.oracles import compressed as oracle
from pushreduce.communication.interface import compressed_average
from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.compressed_average import CompressedAverage
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.stages import Hosts, next_stage
from pushreduce.communication.runtime.stage_threads import in_host_memory
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.formats import format_named


class InTurns(Averaging):
    """Runs the lanes on their own rank, whose GPU then sees all the work. The simulator would run them beside it."""

    average_async = None

    def __init__(self, communicator):
        self._communicator, self._lanes = communicator, []
        self.rank, self.size = communicator.rank, communicator.size
        self.sums_within_hosts = self.hosts.count < self.size
        self.between_hosts = []

    @property
    def hosts(self):
        return self._communicator.hosts

    def run_stages_async(self, values, name, stages):
        self._lanes.append(self._sending(name, stages, values.device))
        # Lanes can only take turns if all ranks have the same stages.
        together = chain if self.sums_within_hosts else zip_longest
        return SimpleNamespace(wait=lambda: list(together(*self._lanes)))

    def _sending(self, name, stages, device):
        while (stage := next_stage(stages, device)) is not None:
            with in_host_memory(stage) as staged:
                if not stage.is_within_host:
                    self.between_hosts.append([each.numpy().tobytes() for each in staged.sends.values()])
                handle = self._communicator.run_stages_async(
                    torch.empty(0), name + stage.label, iter([staged])
                )
                yield
                handle.wait()


def average(values, wire_format, device=CUDA, *, is_pinned=False, is_deferred=False, ranks_per_host=1):
    """Averages the rows of `values`, and returns each rank's results and costs."""

    def body(communicator, gpu):
        residual = values[communicator.rank].to(device, copy=True)
        ranks, mean, deferred = InTurns(communicator), torch.empty_like(residual), DeferredMean()
        if is_pinned:
            residual, mean = residual.pin_memory(), mean.pin_memory()
        before = gpu.num_bytes
        with gpu.step():
            if is_deferred:
                ranks.average_deferred_async(residual, "x", wire_format, deferred).wait()
            else:
                ranks.average_compressed_async(residual, "x", wire_format, out=mean).wait()
            torch.cuda.synchronize()
        costs = {
            "launches": gpu.num_launches,
            "waits": gpu.waits[0].total(),
            "extra_bytes": gpu.peak_bytes - before,
        }
        errors = residual.cpu().clone()
        deferred.write()
        sent = sorted(message for sends in ranks.between_hosts for message in sends)
        return SimpleNamespace(
            **costs, mean=(residual if is_deferred else mean).cpu(), residual=errors, sent=sent
        )

    return run_on_fake_gpus(SimulatedCluster(len(values), ranks_per_host=ranks_per_host), body)


def normal(*shape, dtype=torch.float64):
    return torch.randn(shape, dtype=dtype, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(compressed_average, "_MAX_CHUNK_ELEMENTS", 2048)
    monkeypatch.setattr(oracle, "_CHUNK_ELEMENTS", 2048)
    monkeypatch.setattr(compressed_average, "_NUM_BATCHES", 3)
    monkeypatch.setattr(compressed_average, "BYTES_IN_FLIGHT", 1)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize(
    ("name", "size", "length"),
    [
        ("2bit:hadamard", 2, 14_500),
        ("1bit", 3, 5000),
        ("4bit", 4, 2400),
        ("bfloat16", 4, 3),
        ("topk:0.1", 3, 9000),
    ],
)
def test_the_results_are_the_oracles(name, size, length):
    values = normal(size, length)
    values[:, 300:310] = 0
    mean, errors = oracle.compressed_mean(values.numpy(), name)
    results = average(values, format_named(name))
    for result, error in zip(results, errors, strict=True):
        assert torch.equal(result.mean, results[0].mean)
        np.testing.assert_allclose(result.mean, mean, rtol=0, atol=1e-6)
        np.testing.assert_allclose(result.residual, error, rtol=0, atol=1e-6)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.slow_except("4bit-5-gpu", "bfloat16-4-deferred")
@pytest.mark.parametrize(
    ("name", "num_ranks", "place"),
    [("3bit:hadamard", 7, "cpu"), ("4bit", 5, "gpu"), ("bfloat16", 4, "deferred"), ("8bit", 6, "pinned")],
)
def test_hosts_average_their_sums_as_the_oracle_does_and_no_error_is_lost(name, num_ranks, place):
    values = normal(num_ranks, 14_500)
    sums = torch.stack([each.sum(0) for each in values.split(3)])
    expected, _ = oracle.compressed_mean(sums.numpy() * len(sums) / num_ranks, name)
    device = "cpu" if place in ("cpu", "pinned") else CUDA
    options = {"is_pinned": place == "pinned", "is_deferred": place == "deferred", "ranks_per_host": 3}
    results = average(values, format_named(name), device, **options)
    assert all(result.mean.equal(results[0].mean) for result in results)
    np.testing.assert_allclose(results[0].mean, expected, atol=1e-6)
    torch.testing.assert_close(
        num_ranks * results[0].mean + sum(each.residual for each in results), values.sum(0)
    )
    of_first_host = [message for result in results[:3] for message in result.sent]
    assert sum(map(len, of_first_host)) == sum(map(len, average(sums, format_named(name), "cpu")[0].sent))


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("wire_format", [format_named("2bit"), format_named("topk:0.1", counts_senders=True)])
def test_a_gpu_sends_the_messages_of_a_cpu(wire_format):
    on_gpus, on_cpus = (average(normal(2, 4500), wire_format, device) for device in (CUDA, "cpu"))
    for on_gpu, on_cpu in zip(on_gpus, on_cpus, strict=True):
        assert on_gpu.sent == on_cpu.sent
        assert torch.equal(on_gpu.mean, on_cpu.mean)


@pytest.mark.parametrize("name", ["8bit", "8bit:hadamard", "4bit:hadamard", "3bit:hadamard", "1bit:hadamard"])
def test_levels_in_float16_give_the_bits_of_a_cpu(name):
    values = normal(2, 1100, dtype=torch.float32)
    values[:, 300] = 0.0
    values[:, 512:768] = 1e-6
    values[:, 512] = (
        1.0  # All rotated values are then the largest level, so the rotation back has its largest sum.
    )
    on_gpus, on_cpus = (average(values, format_named(name), device) for device in (CUDA, "cpu"))
    for on_gpu, on_cpu in zip(on_gpus, on_cpus, strict=True):
        assert on_gpu.sent == on_cpu.sent
        assert torch.equal(on_gpu.mean, on_cpu.mean)
        assert torch.equal(on_gpu.residual, on_cpu.residual)


@pytest.mark.usefixtures("small_batches")
def test_a_gpu_encodes_values_in_pinned_memory():
    values, wire_format = normal(3, 5000), format_named("4bit:hadamard")
    pinned, resident = average(values, wire_format, "cpu", is_pinned=True), average(values, wire_format)
    for staged, expected in zip(pinned, resident, strict=True):
        assert staged.launches > 0
        assert staged.sent == expected.sent
        assert torch.equal(staged.mean, expected.mean)
        assert torch.equal(staged.residual, expected.residual)


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, slow(3), slow(4)])
def test_the_costs_of_a_billion_parameters(size, monkeypatch):
    """All sizes shrink by one factor, which keeps the number of batches."""
    wire_format, factor = format_named("2bit:hadamard"), 1024

    def num_batches(length):
        vectors = [torch.empty(length, device="meta") for _ in range(2)]
        return len(CompressedAverage(vectors[0], wire_format, vectors[1], Hosts(range(size), 0)).batches)

    at_full_size = num_batches(10**9)
    for limit in ("_MAX_CHUNK_ELEMENTS", "_MAX_BATCH_ELEMENTS", "BYTES_IN_FLIGHT"):
        monkeypatch.setattr(compressed_average, limit, getattr(compressed_average, limit) // factor)
    assert num_batches(10**9 // factor) == at_full_size
    values = normal(size, 10**9 // factor, dtype=torch.float32)
    for result in average(values, wire_format):
        assert result.launches <= 3000
        assert result.waits <= 50
        assert result.extra_bytes <= 0.4 * values[0].nbytes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("blocks", "size", "name", "device", "is_pinned"),
    [
        ([], 2, "4bit:hadamard", "cpu", False),
        ([], 3, "2bit:hadamard", "cpu", True),
        ([], 5, "8bit", CUDA, False),
        ([0, 5, 6, 17], 2, "4bit:hadamard", "cpu", True),
        ([0, 5, 6, 17], 3, "2bit:hadamard", CUDA, False),
        ([0, 5, 6, 17], 5, "8bit", "cpu", False),
        ([3, 39], 2, "4bit:hadamard", CUDA, False),
        ([3, 39], 3, "2bit:hadamard", "cpu", False),
        ([3, 39], 5, "8bit", "cpu", True),
    ],
)
def test_keeping_only_some_errors_changes_neither_them_nor_the_messages(
    blocks, size, name, device, is_pinned, small_batches
):
    values, whole = normal(size, 10_000, dtype=torch.float32), format_named(name)
    values[:, 1300] = 0.0
    places = [place for place in range(10_000) if place // 256 in blocks]
    expected = average(values, whole, device, is_pinned=is_pinned)
    results = average(values, whole.with_errors_of(np.array(blocks, np.int64)), device, is_pinned=is_pinned)
    for result, its in zip(results, expected, strict=True):
        assert result.sent == its.sent
        assert torch.equal(result.mean, its.mean)
        assert torch.equal(result.residual[places], its.residual[places])
