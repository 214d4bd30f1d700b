"""No finite gradient gives a mean that is not finite, in any format and however small, large or empty it is."""

import pytest
import torch

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.setting import compression_named

FORMATS = [
    *(f"{bits}bit:factored" for bits in (8, 4, 3, 2)),
    *(f"{bits}bit{rotation}" for bits in (8, 4, 3, 2, 1) for rotation in ("", ":hadamard")),
    *("bfloat16", "topk:0.1", "lowrank:2"),
]
PARAMETERS = [torch.empty(40, 48), torch.empty(48)]
EXPONENTS = [-40, -37, -33, -28, -24, -20, -10, 0, 10, 20, 30]


def drawn(generator, exponent):
    """Returns gradients of one size. Some have rows of zeros, or rows of very different sizes."""
    matrix, vector = (torch.randn(each.shape, generator=generator) for each in PARAMETERS)
    kind = int(torch.randint(3, (), generator=generator))
    rows = torch.rand(len(matrix), 1, generator=generator)
    matrix *= (1.0, rows < 0.3, 10.0 ** (-12 * rows))[kind]
    return {index: (each.double() * 10.0**exponent).float() for index, each in enumerate((matrix, vector))}


def largest_means(name, num_ranks, gradients_of, num_steps):
    def body(communicator):
        generator = torch.Generator().manual_seed(communicator.rank)
        buckets = GradientBuckets(communicator, PARAMETERS, compression_named(name))
        largest = []
        for step in range(num_steps):
            buckets.send(gradients_of(generator, communicator.rank, step))
            largest.append(torch.cat([mean.flatten() for mean in buckets.wait().values()]).abs().max())
        assert all(residual.isfinite().all() for residual in buckets.state_dict()["rests"].values())
        return torch.stack(largest)

    return SimulatedCluster(num_ranks).run(body)[0]


@pytest.mark.slow_except("*-2", "4bit:factored-3")
@pytest.mark.parametrize("num_ranks", [2, 3])
@pytest.mark.parametrize("name", FORMATS)
def test_the_means_of_any_magnitude_are_finite_and_of_that_magnitude(name, num_ranks):
    def gradients_of(generator, rank, step):
        return drawn(generator, EXPONENTS[step // 2])

    largest = largest_means(name, num_ranks, gradients_of, 2 * len(EXPONENTS)).double()
    ratios = largest / 10.0 ** torch.tensor(EXPONENTS, dtype=torch.float64).repeat_interleave(2)
    assert (ratios < 20).all(), ratios
    assert (ratios[10:] > 0.1).all(), ratios


@pytest.mark.slow_except("4bit:factored", "8bit", "lowrank:2")
@pytest.mark.parametrize("name", FORMATS)
def test_a_gradient_may_stop_on_one_rank_and_then_on_all(name):
    def gradients_of(generator, rank, step):
        # A residual that is sent alone shrinks in every step, so it starts near the end of float32's range.
        return drawn(generator, -22 if step < (2, 30)[rank] else -torch.inf)

    assert (largest_means(name, 2, gradients_of, 60) < 20e-22).all()
