"""The chooser takes the most bits that cost little time, in virtual time on links whose rate a test can change."""

import pytest
import torch

from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.buckets import GradientBuckets
from pushreduce.compression.setting import compression_named, compression_of_width

PARAMETERS = [torch.empty(128, 128) for _ in range(2)]
FLOAT32_BYTES = sum(parameter.nbytes for parameter in PARAMETERS)
STEP_SECONDS, LATENCY_SECONDS = 1.0, 1e-3
GRADIENT = torch.randn(128, 128, generator=torch.Generator().manual_seed(0))


def step(communicator, buckets, seconds):
    for index in range(len(PARAMETERS)):
        communicator.clock.sleep(seconds / len(PARAMETERS))
        buckets.send({index: GRADIENT})
    buckets.wait()


def train(float32_seconds_by_step, num_ranks=2, latency=LATENCY_SECONDS, slowness=(1, 1, 1), **options):
    """Returns the width of each step and rank 0's chooser. The link needs the given time for a step's float32."""
    link = {"seconds": float32_seconds_by_step[0]}

    def body(communicator):
        buckets = GradientBuckets(communicator, PARAMETERS, compression_named("auto"), **options)
        buckets.prepare()
        widths = []
        for seconds in float32_seconds_by_step:
            link["seconds"] = seconds
            widths.append(buckets.chooser.bits)
            step(communicator, buckets, slowness[communicator.rank] * STEP_SECONDS)
        return widths, buckets.chooser

    def average_seconds(num_bytes, size):
        return latency + link["seconds"] * num_bytes / FLOAT32_BYTES

    results = SimulatedCluster(num_ranks, average_seconds=average_seconds).run(body)
    assert all(widths == results[0][0] for widths, _ in results)
    return results[0]


@pytest.mark.parametrize(
    "conditions",
    [
        {"float32_seconds_by_step": [0.15] * 12},
        {"float32_seconds_by_step": [0.01] * 12, "latency": 0.5},
        {"float32_seconds_by_step": [0.15] * 12, "slowness": (1, 3)},
    ],
    ids=["fast link", "high latency", "straggler"],
)
def test_the_model_stays_exact_unless_the_bytes_cost_time(conditions):
    widths, chooser = train(**conditions)
    assert set(widths) == {32}
    assert (
        chooser.announcement("DDP's") == "the gradients are not rounded, so you get the same model as DDP's"
    )
    assert chooser.announcement("DDP's") == chooser.advice() == ""


def test_a_trial_of_fewer_bits_takes_back_the_promise_of_the_same_model():
    _, chooser = train([0.01] * 12)
    assert "you get the same model" in chooser.announcement("DDP's")
    chooser.fewest_bits_used = 16  # A search has tried that width, and has returned to float32.
    assert "you get nearly the same model" in chooser.announcement("DDP's")
    assert chooser.announcement("DDP's") == ""


@pytest.mark.parametrize(("float32_seconds", "num_steps"), [(60.0, 1), (0.7, 6)], ids=["start", "trial"])
def test_a_job_that_ends_during_the_first_search_has_announced_its_rounding(float32_seconds, num_steps):
    widths, chooser = train([float32_seconds] * num_steps)
    assert widths[-1] < 32
    assert chooser.settled is None
    assert "you get nearly the same model" in chooser.announcement("DDP's")
    assert chooser.announcement("DDP's") == ""


def seconds_of_step(bits, float32_seconds):
    """Returns the time of a step at a fixed width."""

    def body(communicator):
        buckets = GradientBuckets(communicator, PARAMETERS, compression_of_width(bits))
        step(communicator, buckets, STEP_SECONDS)
        return communicator.clock.now()

    def average_seconds(num_bytes, size):
        return LATENCY_SECONDS + float32_seconds * num_bytes / FLOAT32_BYTES

    return SimulatedCluster(2, average_seconds=average_seconds).run(body)[0]


@pytest.mark.parametrize(("float32_seconds", "bits"), [(0.3, 8), (0.7, 4), (1.1, 4), (20.0, 2)])
def test_it_takes_the_most_bits_within_five_percent_of_the_fastest(float32_seconds, bits):
    seconds = {width: seconds_of_step(width, float32_seconds) for width in (32, 16, 8, 4, 3, 2)}
    assert bits == max(width for width in seconds if seconds[width] <= 1.05 * min(seconds.values()))
    widths, chooser = train([float32_seconds] * 36)
    assert set(widths[-4:]) == {bits}
    assert f"travel in {bits} bits" in chooser.announcement("DDP's")


def test_a_slow_link_never_carries_float32_and_keeps_four_bits_at_first():
    widths, chooser = train([60.0] * 26)
    assert widths == [4] * 20 + [2] * 6
    assert "--algorithm streaming" in chooser.advice()
    assert chooser.advice() == ""


@pytest.mark.parametrize(("options", "bits"), [({"num_ranks": 3}, 4), ({"has_residuals": False}, 16)])
def test_the_fewest_bits_depend_on_the_hosts_and_the_memory(options, bits):
    assert min(train([60.0] * 22, **options)[0]) == bits


def test_it_follows_a_link_that_becomes_slow_and_fast_again():
    widths, chooser = train([0.01] * 20 + [20.0] * 30 + [0.01] * 30)
    assert (widths[19], widths[49], widths[-1]) == (32, 2, 32)
    assert "no longer rounded" in chooser.announcement("DDP's")


@pytest.mark.slow
def test_it_notices_a_faster_link_although_the_steps_hardly_wait():
    widths, _ = train([0.25] * 20 + [0.01] * 220)
    assert (widths[100], widths[-1]) == (8, 32)
