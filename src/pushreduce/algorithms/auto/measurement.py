"""Times the averages by which settings are chosen, and the work within a host.

An average is an all-reduce that returns the mean, and a size is a number of elements. A `Staging` allocates messages
either on the model's device or, if they are offloaded, in host memory. A `HostSplit` has two groups of ranks: `host` is
those of this rank's host, and `leaders` is the first rank of every host. `leaders` is None on the other ranks.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import closing
from operator import methodcaller
from statistics import fmean

import torch

from pushreduce.algorithms.auto.candidates import FORMATS
from pushreduce.communication.interface.communicator import Communicator, HostSplit
from pushreduce.communication.interface.staging import Staging
from pushreduce.compression.formats import format_named
from pushreduce.compression.link_probe import Link, probe_link

_BLOCK_ELEMENTS = 256
"""The size to which the formats pad each rank's part of a message. A timed one fills its blocks."""
_MAX_ELEMENTS = 1 << 24
"""The largest size that is timed, however large the model is."""
_MAX_ELEMENTS_ON_CPU = 1 << 21
"""The largest size on which a CPU's arithmetic is timed."""
_ENOUGH_SECONDS = 0.3
_ENOUGH_LATENCIES = 6.0
"""A timed average's bytes occupy the link for this many latencies, and for at least `_ENOUGH_SECONDS`."""
_SUSPECT_RATIO = 1.5
"""An average that takes this many times as long as the one before may have met a busy moment, and is timed again."""
_NUM_TRIALS = 2
"""The number of timings of the arithmetic, of which the fastest counts. A host's exchange gets one more."""
_ELEMENTWISE_OPERATIONS = 16
"""The approximate number of elementwise operations on a fragment, from its snapshot to the end of its outer step."""


def measure_link(communicator: Communicator, num_elements: int, device: torch.device) -> Link:
    """Probes the link in float32 as `auto` does, with up to `num_elements`. It is collective."""
    return probe_link(communicator, communicator, num_elements, device, "auto.probe", methodcaller("wait"))


def measure_link_in(
    bits: int, communicator: Communicator, probed: Link, num_elements: int, staging: Staging
) -> Link:
    """Times real averages in this many bits, with their encoding and decoding. It is collective.

    The result is the line through the times of a small and a large message. Both have the same format, because
    a compressed average takes another way than one in float32, and so has another latency.

    Args:
        probed: the result of `measure_link`, which says how large a message must be to show the bandwidth.
        num_elements: the largest size that may be timed.
    """
    enough_seconds = max(_ENOUGH_SECONDS, _ENOUGH_LATENCIES * probed.latency_seconds)
    enough_elements = enough_seconds / max(probed.seconds_per_element * bits / 32, 1e-15)
    unit = _BLOCK_ELEMENTS * communicator.size
    large = min(unit + unit * math.ceil(enough_elements / unit), num_elements, _MAX_ELEMENTS)
    small = min(unit, math.ceil(large / 2))
    small_seconds = _sustained_seconds(communicator, staging, bits, small)
    large_seconds = _sustained_seconds(communicator, staging, bits, large)
    seconds_per_element = max(large_seconds - small_seconds, 0.0) / max(large - small, 1)
    return Link(max(small_seconds - small * seconds_per_element, 0.0), seconds_per_element)


def _sustained_seconds(communicator: Communicator, staging: Staging, bits: int, size: int) -> float:
    """Returns the time of an average that directly follows another, as on a link that is kept busy. It is collective.

    The first average after a pause does not count. It may be slow while TCP's window grows, or fast while a traffic
    shaper lets a burst pass.
    """
    name = f"auto.{bits}.{size}"  # The ranks match their averages by name.
    values = _random_values(
        size
    )  # They keep a VPN that compresses its traffic from looking faster than it is.
    message = staging.empty(size, values.dtype)
    mean = staging.empty(size, values.dtype)

    def time_average() -> float:
        message.copy_(values)
        start = communicator.clock.now()
        if bits == 32:
            communicator.average(message, name, out=mean)
        else:
            with staging.aside():  # It selects the model's GPU for values in host memory.
                communicator.average_compressed_async(
                    message, name, format_named(FORMATS[bits]), out=mean
                ).wait()
        mean[-1].item()  # This waits for a GPU.
        return communicator.clock.now() - start

    def time_two_in_a_row() -> list[float]:
        communicator.barrier()
        own_seconds = [time_average(), time_average()]
        # The ranks begin at different times, so only their mean is the duration of one average.
        return [fmean(by_rank) for by_rank in zip(*communicator.allgather(own_seconds), strict=True)]

    first, second = time_two_in_a_row()
    if second <= _SUSPECT_RATIO * first:
        return second
    _, repeated = time_two_in_a_row()
    return min(second, repeated)


def measure_arithmetic(communicator: Communicator, num_elements: int, staging: Staging) -> float:
    """Returns the slowest rank's time per element to encode a fragment in 4 bits and take its outer step.

    It is collective, and times a sample of at most `num_elements`.
    """
    is_in_host_memory = staging.is_offloaded or staging.device.type == "cpu"
    size = min(num_elements, _MAX_ELEMENTS_ON_CPU if is_in_host_memory else _MAX_ELEMENTS)
    wire_format = format_named(FORMATS[4])
    values = _random_values(size).to(staging.device)
    in_host_memory = staging.empty(size if staging.is_offloaded else 0, values.dtype)
    mean = torch.empty_like(values)
    payload = values.new_empty(wire_format.num_bytes(size), dtype=torch.uint8)

    def time_round() -> float:
        """Imitates the arithmetic of one round of streaming Local SGD, and returns its time per element."""
        start = communicator.clock.now()
        wire_format.encode(values, payload)
        # These stand for decoding the mean, adding a peer's message, and subtracting for the rounding error.
        for alpha in (None, 1.0, -1.0):
            wire_format.decode(payload, mean, alpha=alpha)
        for _ in range(_ELEMENTWISE_OPERATIONS):
            mean.add_(values)
        if staging.is_offloaded:  # Of a round's copies to and from host memory, only two delay the steps.
            in_host_memory.copy_(mean, non_blocking=True)
            mean.copy_(in_host_memory, non_blocking=True)
        mean[-1].item()  # This waits for a GPU.
        return (communicator.clock.now() - start) / size

    own_seconds = min(time_round() for _ in range(_NUM_TRIALS))
    return float(max(communicator.allgather(own_seconds)))


def obstacle_within_hosts(
    communicator: Communicator, hosts: HostSplit, parameters: Sequence[torch.Tensor]
) -> str:
    """Returns why the ranks of some host cannot average their gradients, or "". It is collective.

    GPUs need a working library for collectives among them, and ranks on CPUs need enough shared memory. All
    ranks get the first reason that any of them has found.
    """
    # Each rank needs room for its gradients. The host's first rank also needs it for the weights, and twice while one
    # algorithm replaces another, which gives the 2.
    num_copies = hosts.host.size + 2
    bytes_per_copy = sum(parameter.numel() * max(parameter.element_size(), 4) for parameter in parameters)
    num_bytes = num_copies * bytes_per_copy
    obstacle = hosts.host.obstacle_to_averages(parameters[0].device, num_bytes) if hosts.host.size > 1 else ""
    return next(filter(None, communicator.allgather(obstacle)), "")


def measure_within_hosts(
    communicator: Communicator, hosts: HostSplit, num_elements: int, device: torch.device
) -> float:
    """Returns the slowest host's time per element to sum its GPUs' gradients and return the weights. It is collective.

    A host with one rank counts as 0. So does one with ranks on CPUs, whose shared memory costs little beside a step.
    """
    host = hosts.host
    trials: list[float] = []
    if host.size > 1 and device.type == "cuda":
        size = min(num_elements, _MAX_ELEMENTS)
        values = torch.zeros(size, dtype=torch.float32, device=device)
        with closing(host.on_devices(values)) as devices:
            for _ in range(1 + _NUM_TRIALS):  # The extra first trial waits for the other ranks.
                start = communicator.clock.now()
                devices.sum_on_first(values)
                host.barrier()
                devices.broadcast(values)
                values[-1].item()  # This waits for the GPU.
                trials.append((communicator.clock.now() - start) / size)
    own_seconds = min(trials, default=0.0)
    return float(max(communicator.allgather(own_seconds)))


def _random_values(size: int) -> torch.Tensor:
    """Returns random float32 values on the CPU, without advancing the script's random number generator."""
    generator = torch.Generator().manual_seed(0)
    return torch.rand(size, generator=generator, dtype=torch.float32, device="cpu")
