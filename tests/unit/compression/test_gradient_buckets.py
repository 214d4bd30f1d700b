"""Buckets give all ranks the same mean in every format, and lose nothing when the buckets or the format change."""

import pytest
import torch

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.error_feedback import shaped_like, views_of
from pushreduce.compression.setting import compression_named, compression_of_width

PARAMETERS = [
    torch.empty(70, 50, dtype=torch.float64).T,
    torch.empty(17, dtype=torch.float64),
    torch.empty(41, 8, 3, 3, dtype=torch.float64, memory_format=torch.channels_last),
    torch.empty((), dtype=torch.float64),
    torch.empty(101, 32, dtype=torch.float64),
]
MATRICES = (0, 2, 4)
BUCKETS = [(4, 3), (2, 1, 0)]


def draw(random, parameters=PARAMETERS):
    return {
        index: torch.empty_like(parameter).normal_(generator=random)
        for index, parameter in enumerate(parameters)
    }


def average(buckets, gradients, layout=BUCKETS, weight=1.0):
    for indices in layout:
        buckets.send({index: gradients[index] for index in indices}, weight)
    return {index: mean.clone() for index, mean in buckets.wait().items()}


def build(communicator, bits, parameters=PARAMETERS, **options):
    return GradientBuckets(communicator, parameters, compression_of_width(bits), **options)


@pytest.mark.parametrize("num_ranks", [2, 3])
@pytest.mark.parametrize(
    ("bits", "error"), [(32, 1e-15), (16, 0.004), (8, 0.012), (4, 0.18), (3, 0.3), (2, 0.5)]
)
def test_all_ranks_get_one_mean_near_the_weighted_one(bits, error, num_ranks):
    def body(communicator):
        gradients = draw(torch.Generator().manual_seed(communicator.rank))
        weight = communicator.rank + 0.5
        return gradients, weight, average(build(communicator, bits), gradients, weight=weight)

    results = SimulatedCluster(num_ranks).run(body)
    for index, parameter in enumerate(PARAMETERS):
        exact = sum(weight * gradients[index] for gradients, weight, _ in results) / num_ranks
        mean = results[0][2][index]
        assert all(means[index].equal(mean) for _, _, means in results)
        assert mean.stride() == parameter.stride()
        assert torch.dist(mean, exact) <= (error if index in MATRICES else 0.02) * exact.norm()


@pytest.mark.parametrize("num_ranks", [2, 3])
def test_no_value_is_lost_when_the_buckets_and_the_format_change(num_ranks):
    schedule = [
        "3bit:factored",
        "3bit:factored",
        "8bit",
        "lowrank:2",
        "2bit:factored",
        "2bit:factored",
        "none",
    ]

    def body(communicator):
        random = torch.Generator().manual_seed(communicator.rank)
        buckets = build(communicator, 32)
        balance = dict.fromkeys(MATRICES, 0.0)
        for step, name in enumerate(schedule):
            if name != buckets.compression.name:
                buckets.set_compression(compression_named(name))
            gradients = draw(random)
            if (step, communicator.rank) == (5, 1):
                gradients[2] = None
            weight = 1 + step / 10
            means = average(buckets, gradients, [(0, 1, 2, 3, 4)] if step % 2 else BUCKETS, weight)
            for index in MATRICES:
                sent = 0.0 if gradients[index] is None else weight * gradients[index]
                balance[index] = balance[index] + sent - means[index]
        assert not buckets.state_dict()["rests"]
        return balance

    balances = SimulatedCluster(num_ranks).run(body)
    for index in MATRICES:
        # The factored format has float32.
        assert sum(balance[index] for balance in balances).abs().max() < 1e-5


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("bits", [32, 16, 8, 3])
def test_a_callers_buffer_takes_the_means(bits, dtype):
    parameters = [parameter.to(dtype) for parameter in PARAMETERS]

    def body(communicator):
        gradients = draw(torch.Generator().manual_seed(communicator.rank), parameters)
        expected = average(build(communicator, bits, parameters), gradients)
        buckets = build(communicator, bits, parameters)
        views = {}
        for indices in BUCKETS:
            own = [parameters[index] for index in indices]
            buffer = torch.empty(sum(parameter.numel() for parameter in own), dtype=dtype)
            for index, view in zip(indices, views_of(buffer, own), strict=True):
                views[index] = view.copy_(gradients[index])
            buckets.send_in_place(indices, buffer)
        buckets.wait()
        torch.testing.assert_close(views, expected, rtol=0, atol=0)

    SimulatedCluster(2).run(body)


@pytest.mark.parametrize("num_ranks", [2, 3])
@pytest.mark.parametrize("index", [0, 1])
def test_an_overflow_reaches_all_ranks_and_resets_all_residuals(index, num_ranks):
    def body(communicator):
        random = torch.Generator().manual_seed(communicator.rank)
        buckets, gradients = build(communicator, 3), draw(random)
        if communicator.rank == 1:
            gradients[index][3] = torch.inf
        assert not average(buckets, gradients)[index].isfinite().all()
        gradients = draw(random)
        expected = average(build(communicator, 3, name="fresh"), gradients)
        torch.testing.assert_close(average(buckets, gradients), expected, rtol=0, atol=0)

    SimulatedCluster(num_ranks).run(body)


@pytest.mark.parametrize(("bits", "num_ranks"), [(3, 2), (4, 3), (8, 2)])
def test_the_errors_of_one_ranks_spike_do_not_return_in_the_next_step(bits, num_ranks):
    def body(communicator):
        random = torch.Generator().manual_seed(0)
        buckets = build(communicator, bits)
        factor = 10_000 if communicator.rank == 1 else 1
        average(buckets, {index: factor * gradient for index, gradient in draw(random).items()})
        gradients = draw(random)
        assert torch.dist(average(buckets, gradients)[0], gradients[0]) < 0.4 * gradients[0].norm()

    SimulatedCluster(num_ranks).run(body)


def missing_share(compression, weights, noise):
    """Returns how much of the weighted gradients' sum the means of many steps lack, as a share of that sum."""

    def body(communicator):
        buckets = GradientBuckets(communicator, PARAMETERS, compression)
        random = torch.Generator().manual_seed(0)
        gradients = draw(random)
        factors = (1 + noise * torch.randn(60, generator=random)).abs().tolist()
        means = [
            average(buckets, gradients, weight=factor * weights[communicator.rank])[0] for factor in factors
        ]
        expected = sum(factors) * sum(weights) / len(weights) * gradients[0]
        return float(torch.dist(sum(means), expected) / expected.norm())

    return SimulatedCluster(len(weights)).run(body)[0]


@pytest.mark.slow
def test_a_rank_with_a_small_part_of_the_batch_keeps_its_error_feedback():
    assert missing_share(compression_of_width(4), [0.1, 1.4, 1.5], noise=0.0) < 0.006


def test_top_k_keeps_its_residuals_when_the_norms_vary():
    assert missing_share(compression_named("topk:0.1"), [1.0, 1.0], noise=0.3) < 0.15


@pytest.mark.parametrize("later_bits", [32, 16, 3])
def test_a_gradient_that_has_become_zero_stays_zero_also_in_another_width(later_bits):
    def body(communicator):
        buckets = build(communicator, 3)
        gradients = draw(torch.Generator().manual_seed(communicator.rank))
        average(buckets, gradients)
        buckets.set_compression(compression_of_width(later_bits))
        gradients[0][::3, ::2] = 0
        assert not average(buckets, gradients)[0][::3, ::2].any()

    SimulatedCluster(3).run(body)


def test_what_is_sent_again_arrives_even_where_the_next_gradient_is_zero():
    def body(communicator):
        buckets = build(communicator, 8)
        gradients = draw(torch.Generator().manual_seed(0))
        average(buckets, gradients)
        buckets.send_again({0: gradients[0]})
        mean = average(buckets, {index: torch.zeros_like(each) for index, each in gradients.items()})[0]
        assert torch.dist(mean, gradients[0]) < 0.02 * gradients[0].norm()

    SimulatedCluster(2).run(body)


def test_a_saved_state_continues_with_the_same_means():
    def body(communicator):
        random = torch.Generator().manual_seed(communicator.rank)
        first, second = (build(communicator, 3, name=name, layout=BUCKETS) for name in "ab")
        average(first, draw(random))
        second.prepare()
        second.load_state_dict(first.state_dict())
        assert shaped_like(PARAMETERS[2], second.state_dict()["rests"][2]).any()
        gradients = {index: gradient / 3 for index, gradient in draw(random).items()}
        torch.testing.assert_close(average(second, gradients), average(first, gradients), rtol=0, atol=0)

    SimulatedCluster(3).run(body)
