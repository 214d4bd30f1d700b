"""The communication hook on fake GPUs. DDP's reducer cannot run on them, so the tests hand over its buckets."""

from types import SimpleNamespace

import pytest
import torch
from fake_device import CUDA, is_on_gpu, run_on_fake_gpus

from pushreduce.algorithms.worker.hook_link import HookLink
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.torch_distributed import group_averaging
from pushreduce.compression.setting import compression_named, compression_of_width
from pushreduce.gradients.hooks.bucket_averager import BucketAverager

SHAPES = [(32, 64), (32,), (64, 32)]
NUM_RANKS = 2
NUM_STEPS = 3


class FakeNccl:
    """A process group that is its own backend, works through the simulated cluster, and notes each call's dtype."""

    def __init__(self, communicator):
        self._communicator = communicator
        self.size = lambda: NUM_RANKS
        self._get_backend = lambda device: self
        self._start_coalescing = lambda: None
        self.dtypes = []

    def allreduce(self, tensors):
        (tensor,) = tensors
        tensor.copy_(self._sum(tensor))
        done = torch.futures.Future(devices=[CUDA])
        done.set_result(tensors)
        return SimpleNamespace(wait=lambda: None, get_future=lambda: done)

    def send(self, tensors, peer, tag):
        (self._sent,) = tensors

    def recv(self, tensors, peer, tag):
        (self._received,) = tensors

    def _end_coalescing(self):
        others = self._sum(self._sent) - self._sent
        with torch.inference_mode():
            self._received.copy_(others)
        del self._sent, self._received
        return SimpleNamespace(wait=lambda: None)

    def _sum(self, tensor):
        assert is_on_gpu(tensor)
        self.dtypes.append(tensor.dtype)
        return self._communicator.average(tensor.float(), f"nccl.{len(self.dtypes)}") * NUM_RANKS


def gradient_of(rank, index):
    generator = torch.Generator().manual_seed(10 * rank + index)
    return torch.randn(SHAPES[index], generator=generator).flatten()


def bucket_of(rank, index, parameter):
    buffer = gradient_of(rank, index).to(CUDA)
    return SimpleNamespace(
        buffer=lambda: buffer,
        parameters=lambda: [parameter],
        index=lambda: index,
        is_last=lambda: index == len(SHAPES) - 1,
    )


@pytest.mark.parametrize(
    ("compression", "dtypes_on_nccl", "largest_error"),
    [
        (compression_named("none"), {torch.float32}, 1e-6),
        (compression_named("auto"), {torch.float32}, 1e-6),
        (compression_named("bfloat16"), {torch.bfloat16, torch.float32}, 0.01),
        (compression_of_width(16), {torch.uint8}, 0.01),
        (compression_of_width(4), {torch.uint8}, 0.2),
    ],
)
def test_the_futures_get_the_means_through_nccl(monkeypatch, compression, dtypes_on_nccl, largest_error):
    monkeypatch.setattr(group_averaging, "backends_of", lambda _: {"cuda": "nccl"})

    def body(communicator, gpu):
        group = FakeNccl(communicator)
        link = HookLink(group, group_averaging.GroupAveraging(group, beside=communicator), communicator)
        averager = BucketAverager(link, compression)
        parameters = [torch.zeros(shape).to(CUDA) for shape in SHAPES]
        for _ in range(NUM_STEPS):
            buckets = [bucket_of(communicator.rank, *each) for each in enumerate(parameters)]
            with gpu.step():
                gpu.compute(0.1)
                futures = [averager.average(bucket) for bucket in buckets[:-1]]
                # Only a format of the papers' algorithms leaves work for the end of the round.
                assert all(
                    future.done() != (compression == compression_named("bfloat16")) for future in futures
                )
                futures.append(averager.average(buckets[-1]))
            assert all(
                future.value() is bucket.buffer() for future, bucket in zip(futures, buckets, strict=True)
            )
        return torch.cat([future.value().cpu() for future in futures]), set(group.dtypes), gpu.waits[1:]

    (means, dtypes, waits), (other_means, _, _) = run_on_fake_gpus(SimulatedCluster(NUM_RANKS), body)
    by_rank = [torch.cat([gradient_of(rank, i) for i in range(len(SHAPES))]) for rank in range(NUM_RANKS)]
    expected = torch.stack(by_rank).mean(0)
    assert torch.equal(means, other_means)
    assert torch.dist(means, expected) < largest_error * expected.norm()
    assert dtypes == dtypes_on_nccl
    assert compression.is_auto or not any(waits)  # The chooser reads the GPU's times after each lap.
