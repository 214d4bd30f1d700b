"""The self-choosing algorithms on a GPU of 24 GB that a job fills to 80, 90 or 98 %, scaled down for the fake GPU."""

import gc
from functools import partial
from pkgutil import resolve_name
from typing import NamedTuple

import pytest
import torch
from divided_training import DividedTraining
from fake_device import CUDA, run_on_fake_gpus
from slow_cases import slow
from torch import nn

from pushreduce import DistributedOptimizer
from pushreduce.algorithms.auto import memory
from pushreduce.algorithms.auto.candidates import FORECAST, SYNCHRONOUS, streaming
from pushreduce.algorithms.auto.choice import Chooser
from pushreduce.algorithms.auto.facts import Job
from pushreduce.algorithms.base import differing
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.simulated.communicator import SimulatedCluster
from pushreduce.compression.formats import quantised
from pushreduce.optimizer.choice.automatic_choice import Takeover
from pushreduce.optimizer.speed.meter import SpeedMeter
from pushreduce.optimizer.speed.step_clock import StepClock
from pushreduce.research.training.compute.trial_steps import time_trial_step

NUM_MATRICES = 16
NUM_WEIGHTS = 1 << 16
COPY_BYTES = 4 * NUM_WEIGHTS
RESNET = 25.6e6
GPT2 = 124e6
STEP_SECONDS = 0.4
# These are the seconds of an average in float32. Only a forecast or local steps can hide the first.
SLOW_LINK = 2.0
MEDIUM_LINK = 0.2
FAST_LINK = 0.01
PIECES = (
    "algorithms.allreduce.algorithm._NUM_SAMPLED_ELEMENTS",
    "algorithms.auto.measurement._MAX_ELEMENTS",
    "algorithms.base.differing._PIECE_WORDS",
    "algorithms.localsgd.replicas._PIECE_ELEMENTS",
    "algorithms.pipesgd.forecast._MIN_PORTION_ELEMENTS",
    "communication.interface.compressed_average._MAX_CHUNK_ELEMENTS",
    "communication.interface.flat._PIECE_ELEMENTS",
    "communication.interface.flat._STAGED_ELEMENTS",
    "communication.interface.staging._MIN_ELEMENTS",
    "compression.link_probe.MAX_ELEMENTS",
)
EVEN = (1.0,) * 8
# These are the activations of each step, relative to the largest. That comes only after the choice.
RISING = (0.90, 0.90, 0.92, 0.94, 0.91, 0.93, 1.0, 0.9)
FALLING = (0.93, 0.86, 0.91, 0.88, 0.87, 0.90, 1.0, 0.9)
WILD = (0.80, 0.60, 0.75, 0.55, 0.70, 0.65, 1.0, 0.7)
WITH_FORECAST = FORECAST.with_settings(compression="4bit:hadamard")
OFFLOADED = streaming(4, 1, 4, True)


def cache_rotations(*_):
    """These constants are not scaled down, so they must not count for whichever test first needs them."""
    quantised._constants(torch.float32, CUDA)
    quantised._rotation(torch.float16, CUDA)


@pytest.fixture(autouse=True)
def pieces_in_proportion(monkeypatch):
    for path in PIECES:
        monkeypatch.setattr(f"pushreduce.{path}", resolve_name(f"pushreduce.{path}") // 512)
    # The cached factors must follow the size of the pieces, and must not outlast it.
    monkeypatch.setattr(differing, "_factors", differing._factors.__wrapped__)
    run_on_fake_gpus(SimulatedCluster(1), cache_rotations)
    gc.disable()  # Memory that only a collection frees could stay for any time.
    yield
    gc.enable()


class DdpOptimizer(DistributedOptimizer):
    """Starts with the facts of a script under `run --ddp`."""

    def __init__(self, *arguments, communicator):
        coordinator = coordinator_of(communicator)
        meter = SpeedMeter(coordinator, StepClock(coordinator.stopwatch, CUDA))
        self._takeover = Takeover(Job.of_ddp(communicator.size), meter)
        super().__init__(*arguments, communicator=communicator)


class Outcome(NamedTuple):
    choices: list[tuple[str, dict]]
    """The algorithm and the settings of each step."""
    peak_share: float
    """The share of the GPU's memory that was in use at the peak."""


def two_hosts(float32_seconds):
    return SimulatedCluster(2, average_seconds=lambda size, _: 1e-3 + float32_seconds * size / COPY_BYTES)


def new_model():
    shape = (16, NUM_WEIGHTS // NUM_MATRICES // 16)
    return nn.ParameterList([torch.ones(shape) for _ in range(NUM_MATRICES)]).to(CUDA)


def run_pass(model, activation_bytes):
    """Allocates the activations, and frees them before the gradients are computed."""
    torch.empty(int(activation_bytes), dtype=torch.uint8, device=CUDA)
    for parameter in model:
        parameter.backward(torch.randn_like(parameter))


def train(algorithm, kind, num_weights, filled, sizes=EVEN, float32_seconds=SLOW_LINK):
    """Trains with AdamW on two hosts. Alone, the largest step would use the share `filled` of the memory."""
    capacity = 24e9 * NUM_WEIGHTS / num_weights
    # Only a rank's second micro-batch has the gradients beside its activations, the weights and Adam's state.
    largest_bytes = filled * capacity - (3 if kind == "ddp" else 4) * COPY_BYTES

    def body(communicator, gpu):
        gpu.capacity = capacity
        model = new_model()
        plain = torch.optim.AdamW(model.parameters(), fused=True)
        optimizer = None
        if kind == "divided":
            training = DividedTraining(model, plain, communicator, 4, algorithm)
            optimizer, source = training.optimizer, training.divider
            source.communicates = False
        choices = []
        for size in sizes:

            def run(_, size=size):
                gpu.compute(STEP_SECONDS if kind == "ddp" else STEP_SECONDS / 2)
                gpu.synchronize()  # A simulated peer refers to this rank's messages until it has ended its step.
                run_pass(model, size * largest_bytes)

            if kind == "divided":
                source.accumulate(4, run)
            else:
                run(0)
                optimizer = optimizer or DdpOptimizer(plain, model, algorithm, communicator=communicator)
            if optimizer is plain:
                assert training.synchroniser.bit_chooser is not None
            choices.append(pair_of(SYNCHRONOUS) if optimizer is plain else optimizer._automatic.chosen[:2])
            optimizer.step()
            optimizer.zero_grad()
        (training if kind == "divided" else optimizer).finish()
        return Outcome(choices, gpu.peak_bytes / capacity)

    first, second = run_on_fake_gpus(two_hosts(float32_seconds), body, copy_seconds=0.0)
    assert first.choices == second.choices
    return Outcome(first.choices, max(first.peak_share, second.peak_share))


def pair_of(candidate):
    return candidate.algorithm, candidate.settings


@pytest.mark.slow_except("divided-resnet-0.9-falling")
@pytest.mark.parametrize(
    ("kind", "num_weights", "filled", "sizes"),
    [
        pytest.param("ddp", RESNET, 0.8, FALLING, id="ddp-resnet-0.8-falling"),
        pytest.param("ddp", RESNET, 0.9, EVEN, id="ddp-resnet-0.9-even"),
        pytest.param("ddp", RESNET, 0.9, RISING, id="ddp-resnet-0.9-rising"),
        pytest.param("ddp", GPT2, 0.8, FALLING, id="ddp-gpt2-0.8-falling"),
        pytest.param("divided", RESNET, 0.8, RISING, id="divided-resnet-0.8-rising"),
        pytest.param("divided", RESNET, 0.9, FALLING, id="divided-resnet-0.9-falling"),
        pytest.param("divided", GPT2, 0.8, EVEN, id="divided-gpt2-0.8-even"),
        pytest.param("divided", GPT2, 0.8, RISING, id="divided-gpt2-0.8-rising"),
    ],
)
def test_a_gpu_with_room_for_a_forecast_gets_one(kind, num_weights, filled, sizes):
    """Each kind of loop and each of the two jobs with the least room meets all three courses of the activations."""
    outcome = train("forecast", kind, num_weights, filled, sizes)
    assert outcome.choices[-1] == pair_of(WITH_FORECAST)
    assert filled < outcome.peak_share < 0.98


@pytest.mark.slow_except("ddp-gpt2-even")
@pytest.mark.parametrize(
    ("kind", "num_weights", "sizes"),
    [
        pytest.param("ddp", GPT2, EVEN, id="ddp-gpt2-even"),
        pytest.param("ddp", GPT2, FALLING, id="ddp-gpt2-falling"),
        pytest.param("ddp", RESNET, RISING, id="ddp-resnet-rising"),
        pytest.param("divided", GPT2, RISING, id="divided-gpt2-rising"),
        pytest.param("divided", RESNET, EVEN, id="divided-resnet-even"),
        pytest.param("divided", RESNET, FALLING, id="divided-resnet-falling"),
    ],
)
def test_auto_adds_nothing_to_the_peak_of_a_gpu_without_room(kind, num_weights, sizes):
    outcome = train("auto", kind, num_weights, 0.98, sizes, MEDIUM_LINK)
    assert outcome.choices[-1] == pair_of(SYNCHRONOUS)
    assert outcome.peak_share == pytest.approx(0.98, abs=0.005)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ddp", "divided"])
@pytest.mark.parametrize(("algorithm", "expected"), [("forecast", SYNCHRONOUS), ("streaming", OFFLOADED)])
def test_peaks_that_vary_widely_leave_no_room_although_those_seen_are_low(kind, algorithm, expected):
    """The first steps reach 80 % of the memory, as an even job does that gets a forecast."""
    outcome = train(algorithm, kind, GPT2, 0.98, WILD)
    assert outcome.choices[-1] == pair_of(expected)
    assert outcome.peak_share < 0.99


@pytest.mark.parametrize(("sizes", "expected"), [(EVEN, WITH_FORECAST), (WILD, SYNCHRONOUS)])
def test_the_trial_of_train_shows_whether_the_peaks_vary(sizes, expected):
    def body(communicator, gpu):
        gpu.capacity = 24e9 * NUM_WEIGHTS / RESNET
        model = new_model()
        plain = torch.optim.AdamW(model.parameters(), fused=True)
        chooser = Chooser(communicator, model, plain)
        chooser.job = Job(batch_size=2, timed_rows=1, least_rows=1)

        def run(size):
            gpu.compute(STEP_SECONDS)
            run_pass(model, size * 0.9 * gpu.capacity)

        passes = (partial(run, size) for size in sizes)
        seconds_by_rank = time_trial_step(communicator, model, plain, passes, memory=chooser.memory)
        chooser.measure(has_trained=True)
        return pair_of(chooser.choose("forecast", seconds_by_rank).candidate)

    assert run_on_fake_gpus(two_hosts(SLOW_LINK), body, copy_seconds=0.0) == [pair_of(expected)] * 2


@pytest.mark.slow_except("1200000000.0-*")
@pytest.mark.parametrize(
    ("num_weights", "algorithm", "expected"),
    [(GPT2, "auto", SYNCHRONOUS), (1e9, "auto", SYNCHRONOUS), (1.2e9, "streaming", OFFLOADED)],
)
def test_only_streaming_needs_no_room_for_the_mean_gradient(num_weights, algorithm, expected):
    """The largest model's state fills four fifths of the GPU, so the timing of the link must be frugal too."""
    outcome = train(algorithm, "divided", num_weights, 0.98, float32_seconds=FAST_LINK)
    assert outcome.choices == [pair_of(expected)] * len(EVEN)
    assert outcome.peak_share < 1


@pytest.mark.parametrize(
    ("candidate", "need"),
    [
        slow(FORECAST.with_settings(compression="bfloat16"), memory.FOR_FORECAST),
        (WITH_FORECAST, memory.FOR_FORECAST),
        slow(streaming(4, 1, 4, False), memory.FOR_LOCAL_STEPS),
    ],
)
def test_each_option_holds_and_needs_the_memory_that_is_counted(candidate, need):
    def body(communicator, gpu):
        model = new_model()
        plain = torch.optim.AdamW(model.parameters(), fused=True)
        optimizer = DistributedOptimizer(
            plain, model, candidate.algorithm, communicator=communicator, **candidate.settings
        )
        resting = []
        for _ in range(5):
            with optimizer.no_sync():
                run_pass(model, 0)
            optimizer.step()
            optimizer.zero_grad()
            communicator.barrier()
            resting.append(gpu.num_bytes / COPY_BYTES - 3)  # The weights and Adam's state are three copies.
        optimizer.finish()
        return resting[1:], gpu.peak_bytes / COPY_BYTES - 4

    resting, at_peak = run_on_fake_gpus(SimulatedCluster(2), body, copy_seconds=0.0)[0]
    small_tensors = 0.1
    assert memory.held_copies(*pair_of(candidate)) <= min(resting)
    assert max(resting) <= need.in_passes + small_tensors
    assert at_peak <= need.in_update + small_tensors
