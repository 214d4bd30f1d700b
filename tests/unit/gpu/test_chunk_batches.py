"""The torch backend's compressed averages on fake GPUs: their results, messages, kernels, waits and memory."""

from collections import defaultdict, deque
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from fake_device import CUDA, is_on_gpu, run_on_fake_gpus
from slow_cases import slow

from pushreduce.algorithms.oracles import compressed as oracle
from pushreduce.communication.interface import chunk_batches, compressed_average
from pushreduce.communication.interface.compressed_average import CompressedAverage
from pushreduce.communication.interface.wire_format import WireFormat
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.torch_distributed.operations import Operation, Runner
from pushreduce.compression.formats import format_named


class Gloo:
    """Point-to-point messages between simulated ranks, which are matched by tag and order."""

    def __init__(self, communicator, posted, damages):
        self._communicator, self._posted, self._damages = communicator, posted, damages
        self.rank, self.size, self.sent = lambda: communicator.rank, lambda: communicator.size, []

    def send(self, tensors, to, tag):
        assert not is_on_gpu(tensors[0])
        message = tensors[0].numpy().copy()
        message.view("uint8")[0] ^= self._damages and self.rank() == 1 and not self.sent
        self.sent.append(message.tobytes())
        self._match((self.rank(), to, tag), "send", "recv").append(message)
        return SimpleNamespace(wait=lambda timeout: None)

    def recv(self, tensors, source, tag):
        slot = self._match((source, self.rank(), tag), "recv", "send")

        def wait(timeout):
            while not slot:
                self._communicator.wait_until(lambda: bool(slot), 1.0)
            tensors[0].numpy()[:] = slot[0]

        return SimpleNamespace(wait=wait)

    def _match(self, key, own, other):
        if self._posted[key, other]:
            return self._posted[key, other].popleft()
        self._posted[key, own].append(slot := [])
        return slot


def average(values, wire_format, device=CUDA, *, damages=False, is_pinned=False):
    """Averages the rows of `values`, and returns each rank's results and costs."""
    posted = defaultdict(deque)

    def body(communicator, gpu):
        residual = values[communicator.rank].to(device, copy=True)
        mean, gloo = torch.empty_like(residual), Gloo(communicator, posted, damages)
        if is_pinned:
            residual, mean = residual.pin_memory(), mean.pin_memory()
        compressed = CompressedAverage(residual, "x", wire_format, mean, communicator.rank, communicator.size)
        operation, before = Operation("x", "compressed average", residual, mean, compressed), gpu.num_bytes
        with gpu.step():
            Runner(gloo, lambda device: pytest.fail("NCCL was started")).run([operation])
        return SimpleNamespace(
            launches=gpu.num_launches,
            waits=gpu.waits[0].total(),
            extra_bytes=gpu.peak_bytes - before,
            mean=mean.cpu(),
            residual=residual.cpu(),
            sent=sorted(gloo.sent),
            failure=operation.failure,
        )

    with patch.object(torch, "inference_mode", nullcontext):  # Simulated ranks cannot wait in that mode.
        return run_on_fake_gpus(SimulatedCluster(len(values)), body)


def normal(*shape, dtype=torch.float64):
    return torch.randn(shape, dtype=dtype, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(compressed_average, "_MAX_CHUNK_ELEMENTS", 2048)
    monkeypatch.setattr(oracle, "_CHUNK_ELEMENTS", 2048)
    monkeypatch.setattr(chunk_batches, "_MIN_ELEMENTS", 4097)
    monkeypatch.setattr(chunk_batches, "NUM_LANES", 2)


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
        assert result.failure is None
        assert torch.equal(result.mean, results[0].mean)
        np.testing.assert_allclose(result.mean, mean, rtol=0, atol=1e-6)
        np.testing.assert_allclose(result.residual, error, rtol=0, atol=1e-6)


class Reversed(WireFormat):
    """A user's format, whose payloads cannot be cut into blocks."""

    name = "reversed"

    def num_bytes(self, num_elements):
        return 4 * num_elements

    def encode(self, values, payload):
        payload.view(torch.float32).copy_(values.flip(0))

    def decode(self, payload, out, *, alpha=None):
        values = payload.view(torch.float32).flip(0)
        out.copy_(values if alpha is None else out + alpha * values)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize(
    "wire_format", [format_named("2bit"), format_named("topk:0.1", counts_senders=True), Reversed()]
)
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


def test_a_damaged_part_is_an_error_on_all_ranks():
    for result in average(normal(3, 1000), format_named("8bit"), damages=True):
        assert "has a wrong checksum" in str(result.failure)


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, slow(3), slow(4)])
def test_the_costs_of_a_billion_parameters(size, monkeypatch):
    """All sizes shrink by one factor, which keeps the number of batches. Longer chunks only save the host work."""
    wire_format, factor = format_named("2bit:hadamard"), 1024

    def num_batches(length):
        vectors = [torch.empty(length, device="meta") for _ in range(2)]
        return len(
            chunk_batches.batches(CompressedAverage(vectors[0], "x", wire_format, vectors[1], 0, size))
        )

    at_full_size = num_batches(10**9)
    monkeypatch.setattr(compressed_average, "_MAX_CHUNK_ELEMENTS", 10 * (1 << 22) // factor)
    for limit in ("_MIN_ELEMENTS", "_MAX_ELEMENTS"):
        monkeypatch.setattr(chunk_batches, limit, getattr(chunk_batches, limit) // factor)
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
        assert (result.sent, result.failure) == (its.sent, None)
        assert torch.equal(result.mean, its.mean)
        assert torch.equal(result.residual[places], its.residual[places])
