"""Measures how long an average takes on the job's own ranks in each format, and how long IsoLoCo's outer step takes."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import fmean

import torch

from pushreduce.algorithms.localsgd.isotropic import make_isotropic
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.simulated.cluster.work import newton_schulz_products
from pushreduce.compression.formats import format_named

_FIRST_ELEMENTS, _MAX_ELEMENTS, _GROWTH = 1 << 10, 1 << 24, 4
_ENOUGH_SECONDS, _ENOUGH_LATENCIES = 0.25, 5.0
"""A message is large enough if its average takes this long. Smaller ones show the latency instead of the bandwidth."""
_MARGIN = 1.2
_NUM_TRIALS = 2
_MAX_SIDE_ON_CPU = 384


@dataclass(frozen=True)
class Link:
    """The measured times of averages, which are the same on all ranks."""

    latency_seconds: float
    """The time to average one number."""
    seconds_per_element: dict[str, float]
    """The further time for each element, by the name of the compression. It includes encoding and decoding."""

    def average_seconds(self, num_elements: float, compression: str = "none") -> float:
        return self.latency_seconds + num_elements * self.seconds_per_element[compression]


def measure_link(
    communicator: Communicator, num_elements: int, device: torch.device, compressions: Iterable[str]
) -> Link:
    """Times averages of growing size, up to `num_elements`, which takes a few seconds per format. It is collective."""
    seconds_of = partial(_average_seconds, communicator, device)
    latency_seconds = seconds_of("none", 1)
    enough = max(_ENOUGH_SECONDS, _ENOUGH_LATENCIES * latency_seconds)
    largest, seconds_per_element = min(num_elements, _MAX_ELEMENTS), {}
    for compression in dict.fromkeys(["none", *compressions]):
        size = min(_FIRST_ELEMENTS, largest)
        while (
            seconds := seconds_of(compression, size, enough * (size < largest))
        ) < enough and size < largest:
            # The last message should be only just large enough, because a short job may send little more.
            needed = _MARGIN * (enough - latency_seconds) / max(seconds - latency_seconds, 1e-9)
            size = min(_FIRST_ELEMENTS * math.ceil(size * min(needed, _GROWTH) / _FIRST_ELEMENTS), largest)
        seconds_per_element[compression] = max(seconds - latency_seconds, 0.0) / size
    return Link(latency_seconds, seconds_per_element)


def _average_seconds(
    communicator: Communicator, device: torch.device, compression: str, size: int, enough_seconds: float = 0.0
) -> float:
    """Returns the shortest of a few trials. The first may have to open connections and to grow TCP's window.

    A trial that takes less than `enough_seconds` is not repeated, because the caller goes on to a larger size.
    """
    # Random values keep a VPN that compresses its traffic from looking faster than it is.
    values = torch.rand(size, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu")
    values, name, trials = values.to(device), f"auto.{compression}.{size}", []
    mean = torch.empty_like(values)
    for _ in range(_NUM_TRIALS):
        message = values.clone()
        communicator.barrier()
        start = communicator.clock.now()
        if compression == "none":
            communicator.average(message, name, out=mean)
        else:
            communicator.average_compressed_async(message, name, format_named(compression), out=mean).wait()
        mean[-1].item()  # This waits for a GPU.
        # The ranks leave a barrier at different times, so only their mean is the duration of one average.
        trials.append(fmean(communicator.allgather(communicator.clock.now() - start)))
        if trials[-1] < enough_seconds:
            break
    return min(trials)


def measure_isotropic_step(communicator: Communicator, matrices: Sequence[torch.Tensor]) -> float:
    """Returns the slowest rank's time to make a typical matrix isotropic, per multiplication. It is collective."""
    typical = sorted(matrices, key=lambda each: newton_schulz_products(each.shape))[len(matrices) // 2]
    # A CPU reaches its full speed with small matrices, and would need minutes for a large one.
    shape = [min(each, _MAX_SIDE_ON_CPU) if typical.is_cpu else each for each in typical.shape]
    sample, trials = torch.ones(shape, dtype=torch.float32, device=typical.device).triu_(), []
    for _ in range(_NUM_TRIALS):
        start = communicator.clock.now()
        make_isotropic(sample)
        sample[0, 0].item()  # This waits for a GPU.
        trials.append(communicator.clock.now() - start)
    return float(max(communicator.allgather(min(trials)))) / newton_schulz_products(shape)
