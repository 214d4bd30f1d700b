"""An exact average of the torch backend sends one message per host, on CPUs and on fake GPUs."""

from collections import defaultdict, deque
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from fake_device import CUDA, is_on_gpu, run_on_fake_gpus

from pushreduce.communication.runtime.stage_threads import transfer_by_gloo
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.torch_distributed import host_sums
from pushreduce.communication.torch_distributed.operations import Operation, Runner

RANKS_PER_HOST = 3


class Gloo:
    """Point-to-point messages between simulated ranks, which are matched by tag and order."""

    def __init__(self, communicator, posted):
        self._communicator, self._posted = communicator, posted
        self.rank, self.size = lambda: communicator.rank, lambda: communicator.size

    def send(self, tensors, to, tag):
        assert not is_on_gpu(tensors[0])
        message = tensors[0].numpy().copy()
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


def on_hosts(num_ranks, work):
    """Returns `work(runner, rank)` of each rank. Only the leaders are able to send."""
    posted, posted_within = defaultdict(deque), defaultdict(deque)

    def body(communicator, _gpu):
        split = communicator.split_by_host()
        leaders = split.leaders and Gloo(split.leaders, posted)
        places = split.host_of_rank
        local = [rank for rank, place in enumerate(places) if place == places[communicator.rank]]
        within = Gloo(communicator, posted_within)

        def transfer(device, stage):
            transfer_by_gloo(within, range(num_ranks), None, "sums", stage)

        host = host_sums.HostSums(local, communicator.rank, transfer, leaders, max(places) + 1)
        mute = SimpleNamespace(rank=lambda: communicator.rank, size=lambda: num_ranks, is_point_to_point=True)
        return work(Runner(mute, lambda device: None, host), communicator.rank)

    with (
        patch.object(torch, "inference_mode", nullcontext),
        patch.object(host_sums, "_RECEIVED_BYTES", 20_000),
    ):
        return run_on_fake_gpus(SimulatedCluster(num_ranks, ranks_per_host=RANKS_PER_HOST), body)


@pytest.mark.parametrize(("device", "dtype"), [("cpu", torch.float32), (CUDA, torch.bfloat16)])
def test_an_exact_average_weighs_all_ranks_alike_and_keeps_their_values(device, dtype):
    values = torch.randn(5, 6000, generator=torch.Generator().manual_seed(0)).mul(10).round().to(dtype)

    def work(runner, rank):
        own = values[rank].to(device, copy=True)
        mean = torch.empty_like(own)
        runner.run([Operation("x", "average", own, mean)])
        assert own.cpu().equal(values[rank])
        return mean.cpu()

    for mean in on_hosts(5, work):
        assert mean.equal((values.float().sum(0) / 5).to(dtype))
