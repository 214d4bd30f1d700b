"""The communication hook on fake GPUs. DDP's reducer cannot run on them, so the tests hand over its buckets."""

from types import SimpleNamespace

import pytest
import torch
from fake_device import CUDA, is_on_gpu, run_on_fake_gpus

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.communication.torch_distributed import group_averaging
from pushreduce.compression.setting import compression_named
from pushreduce.integrations.ddp.bucket_averager import BucketAverager, HookLink

SHAPES = [(32, 64), (32,), (64, 32)]
NUM_RANKS = 2
NUM_STEPS = 3


class FakeNccl:
    """A process group that sums through the simulated cluster, and notes the dtype of each call."""

    def __init__(self, communicator):
        self._communicator = communicator
        self.dtypes = []

    def allreduce(self, tensors):
        (tensor,) = tensors
        assert is_on_gpu(tensor)
        self.dtypes.append(tensor.dtype)
        handle = self._communicator.average_async(tensor.float(), f"nccl.{len(self.dtypes)}")
        return SimpleNamespace(wait=lambda: tensor.copy_(handle.wait() * NUM_RANKS))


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
    ("compression", "has_residuals", "dtypes_on_nccl", "largest_error"),
    [
        ("none", True, {torch.float32}, 1e-6),
        ("auto", True, {torch.float32}, 1e-6),
        ("bfloat16", False, {torch.bfloat16}, 0.01),
        ("bfloat16", True, {torch.bfloat16, torch.float32}, 0.01),
        ("4bit:factored", True, {torch.bfloat16}, 0.2),
    ],
)
def test_the_futures_get_the_means_on_the_gpu(
    monkeypatch, compression, has_residuals, dtypes_on_nccl, largest_error
):
    monkeypatch.setattr(group_averaging, "backends_of", lambda _: {"cuda": "nccl"})

    def body(communicator, gpu):
        group = FakeNccl(communicator)
        link = HookLink(group, group_averaging.GroupAveraging(group, beside=communicator))
        averager = BucketAverager(link, compression_named(compression), has_residuals=has_residuals)
        parameters = [torch.zeros(shape).to(CUDA) for shape in SHAPES]
        for _ in range(NUM_STEPS):
            buckets = [bucket_of(communicator.rank, *each) for each in enumerate(parameters)]
            with gpu.step():
                gpu.compute(0.1)
                futures = [averager.average(bucket) for bucket in buckets[:-1]]
                assert not any(future.done() for future in futures)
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
    assert compression == "auto" or not any(waits)  # The chooser reads the GPU's times after each lap.
