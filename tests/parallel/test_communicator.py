"""Tests the `Communicator` interface on all its implementations."""

from __future__ import annotations

import pytest
import torch

from pushreduce.communication.interface.wire_format import HalfPrecision
from pushreduce.communication.runtime import backend

LONGER_THAN_A_SEGMENT = 5_000_000  # float32: 20 MB


def vector(rank: int, num_elements: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns small integers, whose sum is exact in every dtype and in any order."""
    generator = torch.Generator().manual_seed(rank)
    return torch.randint(-8, 8, (num_elements,), generator=generator).to(dtype)


def average_rounded(communicator, buffer: torch.Tensor, name: str, dtype: torch.dtype):
    out = torch.empty_like(buffer, dtype=dtype)
    return communicator.average_compressed_async(buffer, name, HalfPrecision(dtype), out=out)


def mean(size: int, num_elements: int, dtype: torch.dtype) -> torch.Tensor:
    total = sum(vector(rank, num_elements, torch.float64) for rank in range(size))
    return (total / size).to(dtype)


@pytest.mark.slow_except("*-1", "*-1000", "*-out-5000000")
@pytest.mark.parametrize(
    "num_elements",
    [1, 1000, pytest.param(LONGER_THAN_A_SEGMENT, marks=pytest.mark.real)],  # Only MPI has segments.
)
@pytest.mark.parametrize("where", ["new", "out", "in place"])
def test_average(ranks, num_elements, where):
    def body(communicator):
        buffer = vector(communicator.rank, num_elements)
        out = {"new": None, "out": torch.empty_like(buffer), "in place": buffer}[where]
        handle = communicator.average_async(buffer, "x", out=out)
        result = handle.wait()
        assert handle.done()
        assert handle.wait() is result
        if out is not None:
            assert result.data_ptr() == out.data_ptr()
        if where != "in place":
            assert torch.equal(buffer, vector(communicator.rank, num_elements))
        torch.testing.assert_close(result, mean(communicator.size, num_elements, torch.float32))
        return True

    assert all(ranks.run(body))


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.float16], ids=str)
def test_average_of_every_floating_type(ranks, dtype):
    def body(communicator):
        result = communicator.average(vector(communicator.rank, 100, dtype), "x")
        assert result.dtype == dtype
        torch.testing.assert_close(result, mean(communicator.size, 100, dtype))
        return True

    assert all(ranks.run(body))


def test_average_of_a_tensor_with_a_different_memory_layout(ranks):
    def body(communicator):
        image = vector(communicator.rank, 2 * 3 * 4 * 5).view(2, 3, 4, 5)
        result = communicator.average(image.to(memory_format=torch.channels_last), "image")
        torch.testing.assert_close(result, mean(communicator.size, 120, torch.float32).view(2, 3, 4, 5))
        return True

    assert all(ranks.run(body))


def test_averages_match_by_name_in_any_order_of_posting(ranks):
    def body(communicator):
        names = ["a", "b", "c", "d"]
        order = names[communicator.rank % 4 :] + names[: communicator.rank % 4]
        buffers = {name: torch.full((3,), float(names.index(name))) for name in names}
        handles = {name: communicator.average_async(buffers[name], name) for name in order}
        return {name: handle.wait().tolist() for name, handle in handles.items()}

    for result in ranks.run(body):
        assert result == {"a": [0.0] * 3, "b": [1.0] * 3, "c": [2.0] * 3, "d": [3.0] * 3}


def test_a_name_that_is_in_flight_is_refused(ranks):
    if ranks.size == 1 and ranks.real:
        pytest.skip("one real rank's average completes immediately")

    def body(communicator):
        handle = communicator.average_async(torch.ones(2), "x")
        with pytest.raises(RuntimeError, match="x"):
            communicator.average_async(torch.ones(2), "x")
        handle.wait()
        return communicator.average(torch.ones(2), "x").tolist()

    assert all(result == [1.0, 1.0] for result in ranks.run(body))


def test_broadcast_allgather_and_rank_numbers(ranks):
    def body(communicator):
        for dtype in (torch.float32, torch.bfloat16, torch.int64, torch.bool):
            buffer = torch.full((2, 3), communicator.rank == 0).to(dtype)
            communicator.broadcast(buffer, "buffer")
            assert bool((buffer == 1).all())
        if ranks.real:  # Only MPI has segments.
            long = vector(communicator.rank, LONGER_THAN_A_SEGMENT)
            communicator.broadcast(long, "long")
            assert torch.equal(long, vector(0, LONGER_THAN_A_SEGMENT))
        with_holes = vector(communicator.rank, 12).view(3, 4)[:, :2]
        communicator.broadcast(with_holes, "with holes")
        assert torch.equal(with_holes, vector(0, 12).view(3, 4)[:, :2])
        scalar = torch.tensor(float(communicator.rank))
        communicator.broadcast(scalar, "scalar")
        assert scalar.item() == 0.0
        communicator.barrier()
        assert 0 <= communicator.local_rank < communicator.local_size <= communicator.size
        return communicator.allgather({"rank": communicator.rank, "text": "x" * 1000 * communicator.rank})

    for gathered in ranks.run(body):
        assert [each["rank"] for each in gathered] == list(range(ranks.size))
        assert [len(each["text"]) for each in gathered] == [1000 * rank for rank in range(ranks.size)]


def test_the_clock_and_wait_until(ranks):
    def body(communicator):
        start = communicator.clock.now()
        communicator.clock.sleep(0.01)
        slept = communicator.clock.now() - start
        handle = communicator.average_async(torch.ones(1), "x")
        communicator.wait_until(handle.done)
        assert handle.done()
        handle.wait()
        return slept

    assert all(slept >= 0.01 for slept in ranks.run(body))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("num_elements", [1, 1000])
def test_a_rounded_average_loses_nothing(ranks, dtype, num_elements):
    """The mean and the ranks' residuals add up to the original values, and all ranks get the same mean."""

    def body(communicator):
        generator = torch.Generator().manual_seed(communicator.rank)
        before = torch.randn(num_elements, generator=generator, dtype=torch.float64)
        rest = before.clone()
        handle = average_rounded(communicator, rest, "x", dtype)
        mean = handle.wait()
        assert handle.done()
        assert (mean.dtype, mean.shape) == (dtype, before.shape)
        mean_before, mean_after = (communicator.average(each, "sum") for each in (before, rest))
        torch.testing.assert_close(mean_after + mean, mean_before, rtol=1e-13, atol=1e-13)
        torch.testing.assert_close(mean.double(), mean_before, rtol=0.0, atol=4 * torch.finfo(dtype).eps)
        return mean.tolist()

    results = ranks.run(body)
    assert all(mean == results[0] for mean in results)


@pytest.mark.real
def test_the_torch_backends_averages_for_many_ranks_equal_those_for_few(ranks, monkeypatch):
    if backend.name() != "torch":
        pytest.skip("only the torch backend has two ways to average")

    def body(communicator):
        residual = vector(communicator.rank, 5001) / 3
        rounded = average_rounded(communicator, residual, "x", torch.bfloat16).wait()
        return communicator.average(vector(communicator.rank, 5001), "x"), rounded.clone(), residual

    for_few = ranks.run(body)
    monkeypatch.setattr("pushreduce.communication.torch_distributed.direct_average.MAX_RANKS", 0)
    torch.testing.assert_close(ranks.run(body), for_few, rtol=0, atol=0)


def test_averages_of_both_kinds_match_by_name(ranks):
    def body(communicator):
        order = [0, 1, 2, 3] if communicator.rank % 2 else [3, 1, 0, 2]
        buffers = [torch.full((5,), 2.0 ** (number + communicator.rank)) for number in range(4)]
        handles = {
            number: average_rounded(communicator, buffers[number], f"x{number}", torch.bfloat16)
            if number % 2
            else communicator.average_async(buffers[number], f"x{number}")
            for number in order
        }
        return [handles[number].wait().tolist() for number in range(4)]

    mean = (2**ranks.size - 1) / ranks.size
    for result in ranks.run(body):
        for number, values in enumerate(result):
            assert values == pytest.approx([mean * 2**number] * 5, rel=2**-8)
