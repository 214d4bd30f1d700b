"""Compressed averages on every backend: conservation, agreement between ranks, and the oracle's errors."""

import pytest
import torch

from pushreduce.algorithms.oracles import compressed as oracle
from pushreduce.communication.interface import compressed_average
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.compression.formats import format_named

LARGEST_ERRORS = {"bfloat16": 0.005, "8bit": 0.02, "2bit:hadamard": 0.5, "1bit": 0.8, "topk:0.25": 0.65}


@pytest.fixture
def small_chunks(monkeypatch):
    """Makes a short vector take several chunks in each of several lanes."""
    monkeypatch.setattr(compressed_average, "CHUNK_BYTES", 4096)
    monkeypatch.setattr(compressed_average, "BYTES_IN_FLIGHT", 8192)


def values_of(rank, num_elements):
    return torch.randn(num_elements, generator=torch.Generator().manual_seed(rank), dtype=torch.float64)


@pytest.mark.parametrize("name", LARGEST_ERRORS)
@pytest.mark.usefixtures("small_chunks")
def test_the_mean_and_the_residuals_add_up_to_the_values(ranks, name):
    def body(communicator):
        means = []
        for num_elements in (0, 1, 12_345):
            residual = values_of(communicator.rank, num_elements)
            mean = torch.full_like(residual, torch.nan)
            handle = communicator.average_compressed_async(residual, "x", format_named(name), out=mean)
            assert handle.wait() is mean
            exact = (
                sum(values_of(rank, num_elements) for rank in range(communicator.size)) / communicator.size
            )
            kept = sum(communicator.allgather(residual)) / communicator.size
            torch.testing.assert_close(mean + kept, exact, rtol=0, atol=1e-13)
            means.append(mean.tolist())
        assert (mean - exact).norm() < LARGEST_ERRORS[name] * exact.norm()
        return communicator.allgather(means)

    for means in ranks.run(body):
        assert all(each == means[0] for each in means)


@pytest.mark.parametrize("name", ["4bit:hadamard", "topk:0.25"])
@pytest.mark.usefixtures("small_chunks")
def test_a_deferred_mean_and_its_errors_equal_the_immediate_ones(ranks, name):
    def body(communicator):
        errors = values_of(communicator.rank, 12_345)
        expected = torch.empty_like(errors)
        communicator.average_compressed_async(errors, "x", format_named(name), out=expected).wait()
        buffer, mean = values_of(communicator.rank, 12_345), DeferredMean()
        communicator.average_deferred_async(buffer, "x", format_named(name), mean).wait()
        assert torch.equal(buffer, errors)
        mean.write()
        assert torch.equal(buffer, expected)

    ranks.run(body)


@pytest.mark.parametrize("name", ["bfloat16", "2bit:hadamard", "3bit", "topk:0.25"])
@pytest.mark.parametrize("num_elements", [5_000, 190_001])
@pytest.mark.usefixtures("small_chunks")
def test_batches_of_chunks_leave_each_error_where_the_oracle_does(ranks, name, num_elements, monkeypatch):
    monkeypatch.setattr(compressed_average, "_NUM_BATCHES", 3)
    monkeypatch.setattr(oracle, "_CHUNK_BYTES", compressed_average.CHUNK_BYTES)

    def body(communicator):
        if communicator.sums_within_hosts and communicator.hosts.count < communicator.size:
            return
        everyones = torch.stack([values_of(rank, num_elements) for rank in range(communicator.size)])
        expected_mean, expected_errors = oracle.compressed_mean(everyones.numpy(), name)
        errors, mean = everyones[communicator.rank].clone(), torch.empty_like(everyones[0])
        communicator.average_compressed_async(errors, "x", format_named(name), out=mean).wait()
        torch.testing.assert_close(mean.numpy(), expected_mean, rtol=0, atol=1e-6)
        torch.testing.assert_close(errors.numpy(), expected_errors[communicator.rank], rtol=0, atol=1e-5)

    ranks.run(body)


def test_the_mean_cannot_overwrite_the_residual(ranks):
    def body(communicator):
        memory = torch.zeros(10)
        with pytest.raises(ValueError, match="must not share memory"):
            communicator.average_compressed_async(memory[:6], "x", format_named("8bit"), out=memory[4:])

    ranks.run(body)


def test_the_mean_cannot_be_rounded_again(ranks):
    def body(communicator):
        out = torch.zeros(6, dtype=torch.bfloat16)
        with pytest.raises(ValueError, match="same length, dtype and device"):
            communicator.average_compressed_async(torch.zeros(6), "x", format_named("8bit"), out=out)

    ranks.run(body)


@pytest.mark.parametrize("name", ["bfloat16", "2bit:hadamard", "topk:0.25"])
def test_vectors_may_have_gaps(ranks, name):
    def body(communicator):
        table = values_of(communicator.rank, 2 * 4096).view(-1, 2)
        expected, dense, means = table.clone(), table[:, 0].clone(), torch.zeros_like(table)
        for residual, mean in ((table[:, 0], means[:, 0]), (dense, means[:, 1])):
            communicator.average_compressed_async(residual, "x", format_named(name), out=mean).wait()
        expected[:, 0] = dense
        torch.testing.assert_close(table, expected, rtol=0, atol=1e-6)
        torch.testing.assert_close(means[:, 0], means[:, 1], rtol=0, atol=1e-6)

    ranks.run(body)
