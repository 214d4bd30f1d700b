"""On a fake GPU, buckets give the CPU's means without waiting for the device, and leave a full GPU in 16 bits."""

import pytest
import torch
from fake_device import CUDA, run_on_fake_gpus

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.setting import compression_named, compression_of_width

SHAPES = [(40, 70), (70,), (65, 32)]


def gradients_of(rank, device):
    random = torch.Generator().manual_seed(rank)
    gradients = [torch.randn(shape, generator=random) for shape in SHAPES]
    gradients[0][3] = 0
    return [gradient.to(device) for gradient in gradients]


def average(buckets, gradients):
    buckets.send({2: gradients[2]})
    buckets.send({0: gradients[0], 1: gradients[1]})
    return buckets.wait()


@pytest.mark.parametrize("num_ranks", [2, 3])
def test_the_factored_format_equals_the_cpus_and_never_waits_for_the_gpu(num_ranks):
    def on_cpu(communicator):
        gradients = gradients_of(communicator.rank, "cpu")
        return average(GradientBuckets(communicator, gradients, compression_of_width(3)), gradients)

    def on_gpu(communicator, gpu):
        gradients = gradients_of(communicator.rank, CUDA)
        buckets = GradientBuckets(communicator, gradients, compression_of_width(3))
        first = {index: mean.cpu() for index, mean in average(buckets, gradients).items()}
        with gpu.step():
            average(buckets, gradients)
        # Only the simulated link waits, for the messages that it is to carry.
        assert all("exchange.py" in site for site in gpu.waits[-1])
        return first

    expected = SimulatedCluster(num_ranks).run(on_cpu)
    torch.testing.assert_close(run_on_fake_gpus(SimulatedCluster(num_ranks), on_gpu), expected)


@pytest.mark.parametrize(("free_bytes", "bits"), [(1 << 30, 4), (0, 16)])
def test_a_gpu_gets_residuals_only_if_it_has_room(monkeypatch, free_bytes, bits):
    def body(communicator, gpu):
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (free_bytes, 1 << 31))
        gradients = gradients_of(communicator.rank, CUDA)
        buckets = GradientBuckets(communicator, gradients, compression_named("auto"))
        buckets.prepare()
        for _ in range(6):
            gpu.compute(0.1)
            average(buckets, gradients)
        return buckets.chooser.settled

    cluster = SimulatedCluster(2, average_seconds=lambda num_bytes, size: num_bytes / 1000)
    first, second = run_on_fake_gpus(cluster, body)
    assert first == second
    assert first.bits == bits
    assert first.computing_seconds == pytest.approx(0.1, rel=1e-3)
