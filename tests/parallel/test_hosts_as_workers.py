"""Tests hosts as workers: the comparison with the oracle, the training interface, and the memory that ranks share."""

from __future__ import annotations

import tempfile
from pathlib import Path

import least_squares
import numpy as np
import pytest
import torch
from torch import nn
from variants import Trial, trials

from pushreduce import algorithms
from pushreduce.algorithms.base.algorithm import Algorithm
from pushreduce.algorithms.oracles import global_view
from pushreduce.algorithms.worker import host_weights
from pushreduce.algorithms.worker.host_exchange import DeviceExchange
from pushreduce.algorithms.worker.worker import build_algorithm
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.devices import host_memory

SGD = {"lr": 0.02, "momentum": 0.9, "nesterov": True, "weight_decay": 1e-3}


@pytest.fixture(params=["memory", "devices"])
def exchange(request, monkeypatch) -> None:
    """Also runs the code path for one GPU per rank. On CPUs it uses gloo instead of NCCL."""
    if request.param == "devices":
        monkeypatch.setattr(host_weights, "exchange_for", lambda parameters: DeviceExchange)


def build(
    communicator: Communicator,
    trial: Trial,
    model: nn.Module,
    events: list[dict] | None = None,
) -> Algorithm:
    spec, settings = trial
    return build_algorithm(
        spec.name,
        model,
        torch.optim.SGD(model.parameters(), **SGD),
        communicator,
        settings,
        worker="host",
        recorder=events.append if events is not None else None,
    )


def num_samples(rank: int) -> int:
    return 3 + 2 * rank


def is_left_out(rank: int, step: int) -> bool:
    """Returns whether a rank skips a step. The first rank of a host never does."""
    return rank % 2 == 1 and step in (4, 7)


def train(algorithm: Algorithm, steps: range) -> None:
    rank = algorithm.communicator.rank
    for step in steps:
        algorithm.optimizer.zero_grad(set_to_none=step % 2 == 0)
        least_squares.backward(algorithm.model, rank, step, num_samples(rank))
        if is_left_out(rank, step):
            algorithm.skip_step()
        else:
            algorithm.step(num_samples(rank))


@pytest.mark.slow_except("*memory-*lasgd-0", "*memory-*sgp-1", "*memory-*adpsgd-0", "*devices-*localsgd-3")
@pytest.mark.parametrize("trial", trials(among_hosts=True, with_oracle=True))
def test_equals_the_oracle(ranks, trial, exchange):
    """The ranks take different numbers of steps and samples."""

    def num_steps(rank: int) -> int:
        return 12 + 5 * (rank % 2) + rank

    def body(communicator):
        events: list[dict] = []
        algorithm = build(communicator, trial, least_squares.model(), events)
        train(algorithm, range(num_steps(communicator.rank)))
        algorithm.finish()
        algorithm.close()
        return least_squares.vector(algorithm.model), events, algorithm.progress

    results = ranks.run(body, ranks_per_host=2)
    hosts = sorted({tuple(events[0]["ranks"]) for _, events, _ in results})

    def gradient(host: int, step: int, x: np.ndarray) -> np.ndarray:
        contributing = [
            rank for rank in hosts[host] if step < num_steps(rank) and not is_left_out(rank, step)
        ]
        parts = [
            num_samples(rank) * least_squares.gradient(rank, step, x, num_samples(rank))
            for rank in contributing
        ]
        return sum(parts) / sum(map(num_samples, contributing))

    events = [results[host[0]][1][1:] for host in hosts]
    rule = global_view.SGD(momentum=SGD["momentum"], nesterov=True, weight_decay=SGD["weight_decay"])
    x0 = least_squares.vector(least_squares.model())
    spec, settings = trial
    expected = algorithms.load(spec.oracle)(x0, events, gradient, rule, settings, seed=0)
    num_left_out = [2 * (rank % 2) for rank in range(ranks.size)]
    total = sum((num_steps(rank) - num_left_out[rank]) * num_samples(rank) for rank in range(ranks.size))
    for host, members in enumerate(hosts):
        for rank in members:
            x, _, progress = results[rank]
            np.testing.assert_allclose(x, expected[host], rtol=1e-10, atol=1e-12)
            assert np.array_equal(x, results[members[0]][0])
            assert progress.samples == progress.agreed_samples == total


def test_two_algorithms_end_together_whatever_the_steps_of_their_ranks(ranks):
    """As in a GAN, one algorithm takes two steps for each step of the other."""

    def body(communicator):
        lasgd, sgp = (algorithms.spec(name) for name in ("lasgd", "sgp"))
        pair = [build(communicator, (spec, None), least_squares.model()) for spec in (lasgd, sgp)]
        for step in range(2 + 3 * (communicator.rank % 2) + communicator.rank):
            for algorithm, num_steps in zip(pair, (1, 2), strict=True):
                train(algorithm, range(10 + num_steps * step, 10 + num_steps * (step + 1)))
        for algorithm in pair:
            algorithm.finish()
        for algorithm in pair:
            algorithm.close()
        return [algorithm.progress.samples for algorithm in pair]

    steps = [(2 + 3 * (rank % 2) + rank) * num_samples(rank) for rank in range(ranks.size)]
    for samples in ranks.run(body, ranks_per_host=2):
        assert samples == [sum(steps), 2 * sum(steps)]


def test_consensus_pools_batch_norm_over_all_ranks_and_restores_it(ranks, exchange):
    def body(communicator):
        model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
        algorithm = build(communicator, (algorithms.spec("lasgd"), None), model)
        model[1].running_mean.fill_(float(communicator.rank))
        own = [tensor.clone() for tensor in model.state_dict().values()]
        with algorithm.consensus():
            pooled = model[1].running_mean.tolist()
        restored = all(map(torch.equal, own, model.state_dict().values(), strict=True))
        algorithm.close()
        return pooled, restored

    for pooled, restored in ranks.run(body, ranks_per_host=2):
        assert pooled == pytest.approx([(ranks.size - 1) / 2] * 2)
        assert restored


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.int64])
def test_ranks_of_a_host_share_memory(ranks, dtype):
    def body(communicator):
        host = communicator.split_by_host().host
        memory = host.shared(3 * host.size, dtype).view(host.size, 3)
        read = []
        for round_number in range(20):
            memory[host.rank] = 100 * round_number + host.rank
            host.barrier()
            read.append(memory.tolist())
            host.barrier()
        return host.size, read

    for size, read in ranks.run(body, ranks_per_host=2):
        expected = [[[100 * k + rank] * 3 for rank in range(size)] for k in range(20)]
        assert read == expected


@pytest.mark.parametrize("num_elements", [1, 2, 5, 1000])
def test_rows_are_summed_in_the_order_of_ranks(ranks, num_elements):
    """The sum is compared bitwise, with values that float32 would round differently in any other order."""

    def row(rank: int) -> torch.Tensor:
        return torch.full((num_elements,), (1e8, 1.0, -1e8, 0.5)[rank % 4])

    def body(communicator):
        host = communicator.split_by_host().host
        rows = host.shared(host.size * num_elements, torch.float32).view(host.size, num_elements)
        sums = []
        for _ in range(3):
            rows[host.rank] = row(host.rank)
            host.sum_rows(rows)
            sums.append(rows[0].clone())
            host.barrier()
        return host.size, sums

    for size, sums in ranks.run(body, ranks_per_host=4):
        expected = row(0)
        for rank in range(1, size):
            expected = expected + row(rank)
        assert all(torch.equal(each, expected) for each in sums)


def test_devices_sum_and_copy(ranks):
    def body(communicator):
        host = communicator.split_by_host().host
        devices = host.on_devices(torch.empty(5))
        ours = torch.arange(5, dtype=torch.float64) * (host.rank + 1)
        theirs = ours.clone()
        devices.sum_in_place(ours)
        host.barrier()
        devices.broadcast(theirs)
        return host.size, ours.tolist(), theirs.tolist()

    for size, total, copied in ranks.run(body, ranks_per_host=2):
        assert total == [k * size * (size + 1) / 2 for k in range(5)]
        assert copied == [0.0, 1.0, 2.0, 3.0, 4.0]


@pytest.mark.real
def test_unsupported_devices_are_refused_on_all_ranks(ranks):
    def body(communicator):
        with pytest.raises(ValueError, match="devices of type meta: use --device cpu"):
            communicator.split_by_host().host.on_devices(torch.empty(5, device="meta"))

    ranks.run(body)


@pytest.mark.real
def test_too_little_shared_memory_is_reported_on_all_ranks_and_leaves_no_files(ranks, monkeypatch):
    def body(communicator):
        host = communicator.split_by_host().host
        # A directory of its own keeps the files of other jobs on this machine out of the result.
        with tempfile.TemporaryDirectory(dir=host_memory._DIRECTORY) as directory:
            monkeypatch.setattr(host_memory, "_DIRECTORY", directory)
            with pytest.raises(ValueError, match="no space for another"):
                host.shared(1 << 50, torch.float32)
            communicator.barrier()
            return list(Path(directory).iterdir())

    if ranks.size == 1:
        pytest.skip("needs several ranks, because a single rank shares no memory")
    assert ranks.run(body) == [[]] * ranks.size
