"""An average of the torch backend sends one message per host, on CPUs and on fake GPUs."""

from collections import defaultdict, deque
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus
from test_chunk_batches import Gloo, normal, oracle, small_batches  # noqa: F401

from pushreduce.communication.interface.compressed_average import CompressedAverage
from pushreduce.communication.interface.deferred_mean import DeferredMean
from pushreduce.communication.interface.errors import CorruptMessageError
from pushreduce.communication.runtime.stage_threads import transfer_by_gloo
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.torch_distributed import host_sums
from pushreduce.communication.torch_distributed.operations import Operation, Runner
from pushreduce.compression.formats import format_named

RANKS_PER_HOST = 3
pytestmark = pytest.mark.usefixtures("small_batches")


def on_hosts(num_ranks, work, damages=False):
    """Returns `work(runner, rank)` of each rank. Only the leaders are able to send."""
    posted, posted_within = defaultdict(deque), defaultdict(deque)

    def body(communicator, _gpu):
        split = communicator.split_by_host()
        leaders = split.leaders and Gloo(split.leaders, posted, damages)
        places = split.host_of_rank
        local = [rank for rank, place in enumerate(places) if place == places[communicator.rank]]
        within = Gloo(communicator, posted_within, damages=False)

        def transfer(device, stage):
            transfer_by_gloo(within, range(num_ranks), None, "sums", stage)

        host = host_sums.HostSums(
            local, communicator.rank, transfer, leaders, places[communicator.rank], max(places) + 1
        )
        mute = SimpleNamespace(rank=lambda: communicator.rank, size=lambda: num_ranks, is_point_to_point=True)
        return work(Runner(mute, lambda device: None, host), communicator.rank)

    with (
        patch.object(torch, "inference_mode", nullcontext),
        patch.object(host_sums, "_RECEIVED_BYTES", 20_000),
    ):
        return run_on_fake_gpus(SimulatedCluster(num_ranks, ranks_per_host=RANKS_PER_HOST), body)


def compressed(values, name, place, damages=False):
    """Returns the ranks' means, errors and failures."""

    def work(runner, rank):
        buffer = values[rank].to("cpu" if place in ("cpu", "pinned") else CUDA, copy=True)
        deferred = DeferredMean() if place == "deferred" else None
        mean = buffer if deferred else torch.empty_like(buffer)
        if place == "pinned":
            buffer, mean = buffer.pin_memory(), mean.pin_memory()
        average = CompressedAverage(buffer, "x", format_named(name), mean, rank, len(values), deferred)
        operation = Operation("x", "compressed average", buffer, mean, average)
        runner.run([operation])
        errors = buffer.cpu().clone()
        if deferred:
            deferred.write()
        return mean.cpu(), errors, operation.failure

    return zip(*on_hosts(len(values), work, damages), strict=True)


@pytest.mark.slow_except("4bit-5-gpu", "bfloat16-4-deferred")
@pytest.mark.parametrize(
    ("name", "num_ranks", "place"),
    [("3bit:hadamard", 7, "cpu"), ("4bit", 5, "gpu"), ("bfloat16", 4, "deferred"), ("8bit", 4, "pinned")],
)
def test_the_mean_is_the_oracles_for_the_hosts_sums_and_no_error_is_lost(name, num_ranks, place):
    values = normal(num_ranks, 14_500)
    sums = torch.stack([each.sum(0) for each in values.split(RANKS_PER_HOST)])
    expected, _ = oracle.compressed_mean(sums.numpy() * len(sums) / num_ranks, name)
    means, errors, failures = compressed(values, name, place)
    assert not any(failures)
    assert all(each.equal(means[0]) for each in means)
    np.testing.assert_allclose(means[0], expected, atol=1e-6)
    torch.testing.assert_close(num_ranks * means[0] + sum(errors), values.sum(0))


def test_all_ranks_of_a_host_learn_of_a_damaged_message():
    *_, failures = compressed(normal(5, 1000), "4bit", "cpu", damages=True)
    assert all(isinstance(each, CorruptMessageError) for each in failures)
    assert "from host 1 to host 0" in str(failures[0])


@pytest.mark.parametrize(("device", "dtype"), [("cpu", torch.float32), (CUDA, torch.bfloat16)])
def test_an_exact_average_weighs_all_ranks_alike_and_keeps_their_values(device, dtype):
    values = normal(5, 6000).mul(10).round().to(dtype)

    def work(runner, rank):
        own = values[rank].to(device, copy=True)
        mean = torch.empty_like(own)
        runner.run([Operation("x", "average", own, mean)])
        assert own.cpu().equal(values[rank])
        return mean.cpu()

    for mean in on_hosts(5, work):
        assert mean.equal((values.float().sum(0) / 5).to(dtype))
