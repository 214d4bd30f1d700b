"""Each host sends one message for a bucket, however many ranks it has, and no value is lost on the way."""

import pytest
import torch

from pushreduce.communication.interface.host_average import HostAverage, PlainFormat
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.error_feedback import shaped_like
from pushreduce.compression.setting import compression_named, compression_of_width

PARAMETERS = [torch.empty(200, 96), torch.empty(200), torch.empty(33, 64)]
MATRICES = (0, 2)


def draw(generator, parameters=PARAMETERS):
    return {index: torch.randn(each.shape, generator=generator) for index, each in enumerate(parameters)}


@pytest.mark.slow_except("4-4-2", "4-5-2", "16-5-3")
@pytest.mark.parametrize(("num_ranks", "ranks_per_host"), [(4, 2), (5, 2), (5, 3), (4, 3), (9, 3), (3, 3)])
@pytest.mark.parametrize("bits", [16, 8, 4, 2])
def test_all_ranks_get_one_mean_and_keep_what_it_lacks(bits, num_ranks, ranks_per_host):
    """The last host may have fewer ranks. The buckets change after the first step, and with them the shares."""

    def body(communicator):
        generator = torch.Generator().manual_seed(communicator.rank)
        buckets = GradientBuckets(communicator, PARAMETERS, compression_of_width(bits))
        steps = []
        for layout in ([(0, 1, 2)], [(2,), (1, 0)], [(2,), (1, 0)]):
            gradients = draw(generator)
            for indices in layout[:: -1 if communicator.rank % 2 else 1]:
                buckets.send({index: gradients[index] for index in indices})
            steps.append((gradients, {index: mean.clone() for index, mean in buckets.wait().items()}))
        return steps, buckets.state_dict()["rests"]

    results = SimulatedCluster(num_ranks, ranks_per_host=ranks_per_host, jitter=1.0).run(body)
    error = {16: 0.005, 8: 0.02, 4: 0.25, 2: 0.75}[bits]
    for index, parameter in enumerate(PARAMETERS):
        lacking = 0
        for step, (_, means) in enumerate(results[0][0]):
            exact = sum(steps[step][0][index] for steps, _ in results) / num_ranks
            assert all(steps[step][1][index].equal(means[index]) for steps, _ in results)
            assert torch.dist(means[index], exact) < error * exact.norm()
            lacking += num_ranks * (exact - means[index])
        if bits < 16 and index in MATRICES:
            kept = sum(shaped_like(parameter, residuals[index]) for _, residuals in results)
            # A few rows at the end of a share may be too few for a matrix, and travel in bfloat16.
            assert (lacking - kept).abs().median() < 1e-5
            assert (lacking - kept).abs().max() < 0.1


@pytest.mark.parametrize("bits", [16, 8, 4, 2])
def test_a_host_with_eight_ranks_sends_hardly_more_than_one_with_one(bits):
    parameters = [torch.empty(512, 512), torch.empty(512)]

    def body(communicator):
        buckets = GradientBuckets(communicator, parameters, compression_of_width(bits))
        buckets.send(draw(torch.Generator(), parameters))
        buckets.wait()
        return communicator.take_bytes_on_wire()

    one, eight = (
        sum(SimulatedCluster(2 * count, ranks_per_host=count).run(body)[:count]) for count in (1, 8)
    )
    assert bits / 8 * 512**2 < one <= eight <= 1.1 * one


@pytest.mark.parametrize(("num_ranks", "ranks_per_host", "bits"), [(6, 3, 2), (6, 2, 4), (5, 1, 8)])
def test_the_fewest_bits_of_auto_depend_on_the_hosts_and_not_on_the_ranks(num_ranks, ranks_per_host, bits):
    parameters = [torch.empty(64, 64)]

    def body(communicator):
        buckets = GradientBuckets(communicator, parameters, compression_named("auto"))
        for _ in range(24):
            communicator.clock.sleep(0.1)
            buckets.send(draw(torch.Generator(), parameters))
            buckets.wait()
        return buckets.chooser.fewest_bits_used

    def average_seconds(num_bytes, size):
        return 0.0 if size == ranks_per_host else num_bytes / 100

    cluster = SimulatedCluster(num_ranks, ranks_per_host=ranks_per_host, average_seconds=average_seconds)
    assert set(cluster.run(body)) == {bits}


@pytest.mark.parametrize("later_bits", [4, 32])
def test_the_errors_of_a_spike_do_not_return_when_the_shares_or_the_width_change(later_bits):
    def body(communicator):
        gradients = draw(torch.Generator().manual_seed(0))
        buckets = GradientBuckets(communicator, PARAMETERS, compression_of_width(4))
        buckets.send({index: 1000 * gradient for index, gradient in gradients.items()})
        buckets.wait()
        buckets.set_compression(compression_of_width(later_bits))
        buckets.send({index: gradients[index] for index in (2, 1, 0)})
        return buckets.wait()[0].norm() / gradients[0].norm()

    # The spike's whole errors would be about a hundred times the gradient.
    assert max(SimulatedCluster(4, ranks_per_host=2).run(body)) < 2


def test_a_sum_in_float16_may_exceed_its_range():
    def body(communicator):
        values = torch.full([100], 40_000.0, dtype=torch.float16)
        average = HostAverage(communicator.hosts, PlainFormat(torch.float16, communicator.size), len(values))
        return communicator.run_stages_async(values, "x", average.stages(values, values[:0])).wait()

    assert all((mean == 40_000).all() for mean in SimulatedCluster(8, ranks_per_host=2).run(body))
