"""Measures what `auto` chooses by: the times of averages and of the arithmetic around them, and a GPU's memory."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from statistics import fmean

import torch

from pushreduce.algorithms.auto.candidates import Candidate
from pushreduce.algorithms.streaming.whitening import whiten
from pushreduce.communication.interface.communicator import Communicator, HostSplit
from pushreduce.communication.interface.staging import Staging
from pushreduce.compression.formats import format_named

_FIRST_ELEMENTS, _MAX_ELEMENTS, _GROWTH = 1 << 10, 1 << 24, 4
_ENOUGH_SECONDS, _ENOUGH_LATENCIES = 0.25, 5.0
"""A message is large enough if its average takes this long. Smaller ones show the latency instead of the bandwidth."""
_MARGIN = 1.2
_NUM_TRIALS = 2
_SUSPECT_RATIO = 1.5
"""An average that takes this many times as long as the one before may have met a busy moment, and is timed again."""
_FIRST_WINDOW_BYTES = 14_600
_USABLE_SHARE = 0.85
_SAMPLE_COLUMNS, _MAX_ELEMENTS_ON_CPU = 2048, 1 << 21
_ELEMENTWISE_OPERATIONS = 16
"""About this many pass over a fragment between its snapshot and the end of its outer step."""


@dataclass(frozen=True)
class Link:
    """The measured times of averages, which are the same on all ranks."""

    latency_seconds: float
    """The time to average one number."""
    seconds_per_element: dict[str, float]
    """The further time for each element, by the name of the compression. It includes encoding and decoding."""

    def average_seconds(self, num_elements: float, compression: str = "none") -> float:
        return self.latency_seconds + num_elements * self.seconds_per_element[compression]

    def with_estimates(self, compressions: Iterable[str], timed: str) -> Link:
        """Adds smaller formats than a timed one. Encoding takes about as long in all, so only their bytes differ."""
        known = self.seconds_per_element
        transfer = min(known["none"] * _relative_size(timed), known[timed])
        coding = known[timed] - transfer
        estimates = {
            each: coding + transfer * _relative_size(each) / _relative_size(timed) for each in compressions
        }
        return Link(self.latency_seconds, estimates | known)

    def restart_seconds(self, num_bytes: float) -> float:
        """Returns what TCP adds to a message after a pause, when its window has to double again in every round trip."""
        in_flight = 4 * self.latency_seconds / max(self.seconds_per_element["none"], 1e-15)
        return self.latency_seconds * math.log2(max(min(num_bytes / 2, in_flight) / _FIRST_WINDOW_BYTES, 1.0))


def measure_link(
    communicator: Communicator,
    num_elements: int,
    device: torch.device,
    compressions: Iterable[str],
    compressed_on: torch.device | None = None,
    *,
    with_uncompressed: bool = True,
) -> Link:
    """Times averages of growing size, up to `num_elements`, which takes about a second per format. It is collective.

    Args:
        compressed_on: where the values of the compressed averages are stored, if that is not `device`.
    """
    latency_seconds = _Averages(communicator, Staging(device), "none").sustained_seconds(1)
    largest = min(num_elements, _MAX_ELEMENTS)
    seconds_per_element: dict[str, float] = {}
    for compression in dict.fromkeys([*["none"] * with_uncompressed, *compressions]):
        place = Staging(
            device, None if compression == "none" or compressed_on in (None, device) else num_elements
        )
        averages = _Averages(communicator, place, compression)
        first = _FIRST_ELEMENTS
        if "none" in seconds_per_element:
            first = _large_enough(seconds_per_element["none"] * _relative_size(compression), latency_seconds)
        size, seconds = _time_large_average(averages, min(first, largest), largest, latency_seconds)
        seconds_per_element[compression] = max(seconds - latency_seconds, 0.0) / size
    return Link(latency_seconds, seconds_per_element)


def measure_links_of_hosts(
    communicator: Communicator,
    hosts: HostSplit,
    num_elements: int,
    device: torch.device,
    compressions: Iterable[str],
    compressed_on: torch.device,
) -> Link:
    """Works like `measure_link`, but only the hosts' leaders take part in the compressed averages."""
    all_reduce_seconds = measure_link(communicator, num_elements, device, []).average_seconds(num_elements)
    own = hosts.leaders and measure_link(
        hosts.leaders, num_elements, device, compressions, compressed_on, with_uncompressed=False
    )
    link: Link = communicator.allgather(own)[0]
    uncompressed = max(all_reduce_seconds - link.latency_seconds, 0.0) / num_elements
    return Link(link.latency_seconds, {"none": uncompressed, **link.seconds_per_element})


def _relative_size(compression: str) -> float:
    """Returns the bytes of a message in this format over those in float32."""
    return format_named(compression).num_bytes(_MAX_ELEMENTS) / (4 * _MAX_ELEMENTS)


def _enough_seconds(latency_seconds: float) -> float:
    return max(_ENOUGH_SECONDS, _ENOUGH_LATENCIES * latency_seconds)


def _large_enough(seconds_per_element: float, latency_seconds: float) -> int:
    """Returns a size whose transfer alone shows the bandwidth, but no more than a CPU can encode quickly."""
    size = _MARGIN * _enough_seconds(latency_seconds) / max(seconds_per_element, 1e-15)
    return min(_FIRST_ELEMENTS * math.ceil(size / _FIRST_ELEMENTS), _MAX_ELEMENTS_ON_CPU)


def _time_large_average(
    averages: _Averages, size: int, largest: int, latency_seconds: float
) -> tuple[int, float]:
    """Enlarges a message until it shows the bandwidth, and returns its size and its sustained time."""
    enough = _enough_seconds(latency_seconds)
    while (seconds := averages.sustained_seconds(size)) < enough and size < largest:
        # The last message should be only just large enough, because a short job may send little more.
        needed = _MARGIN * (enough - latency_seconds) / max(seconds - latency_seconds, 1e-9)
        size = min(_FIRST_ELEMENTS * math.ceil(size * min(needed, _GROWTH) / _FIRST_ELEMENTS), largest)
    return size, seconds


@dataclass(frozen=True)
class _Averages:
    """Times averages in one format. The methods are collective, and return the same on all ranks."""

    communicator: Communicator
    place: Staging
    compression: str

    def sustained_seconds(self, size: int) -> float:
        """Returns the time of an average that directly follows another, as it does behind a forecast.

        The first after a pause does not count. It may be slow while TCP's window grows, or fast while a traffic shaper
        lets a burst pass.
        """
        first, second = self._time_two_in_a_row(size)
        if second <= _SUSPECT_RATIO * first:
            return second
        _, repeated = self._time_two_in_a_row(size)
        return min(second, repeated)

    def _time_two_in_a_row(self, size: int) -> list[float]:
        communicator = self.communicator
        # Random values keep a VPN that compresses its traffic from looking faster than it is.
        values = _random_values(size)
        message, mean = (self.place.empty(size, values.dtype) for _ in range(2))
        own = []
        communicator.barrier()
        for _ in range(2):
            message.copy_(values)
            start = communicator.clock.now()
            self._average(message, mean)
            own.append(communicator.clock.now() - start)
        # The ranks begin at different times, so only their mean is the duration of one average.
        return [fmean(by_rank) for by_rank in zip(*communicator.allgather(own), strict=True)]

    def _average(self, message: torch.Tensor, mean: torch.Tensor) -> None:
        name = f"auto.{self.compression}.{len(message)}"
        if self.compression == "none":
            self.communicator.average(message, name, out=mean)
        else:
            wire_format = format_named(self.compression)
            with self.place.aside():  # It selects the model's GPU for values in host memory.
                self.communicator.average_compressed_async(message, name, wire_format, out=mean).wait()
        mean[-1].item()  # This waits for a GPU.


def measure_arithmetic(
    communicator: Communicator,
    num_elements: int,
    candidate: Candidate,
    device: torch.device,
    state_device: torch.device,
) -> float:
    """Returns the slowest rank's time per element to compress a fragment and take its outer step. It is collective.

    Args:
        state_device: where the messages are stored. The arithmetic runs on `device` in any case.
    """
    size = min(num_elements, _MAX_ELEMENTS_ON_CPU if state_device.type == "cpu" else _MAX_ELEMENTS)
    shape, wire_format = (-(-size // _SAMPLE_COLUMNS), _SAMPLE_COLUMNS), format_named(candidate.compression)
    values = _random_values(math.prod(shape)).to(device)
    staging = Staging(device, None if state_device == device else num_elements)
    stored = staging.empty(len(values) * staging.is_offloaded, values.dtype)
    mean, payload = (
        torch.empty_like(values),
        values.new_empty(wire_format.num_bytes(len(values)), dtype=torch.uint8),
    )

    def time_round() -> float:
        start = communicator.clock.now()
        wire_format.encode(values, payload)
        for alpha in (None, 1.0, -1.0):
            wire_format.decode(payload, mean, alpha=alpha)
        for _ in range(_ELEMENTWISE_OPERATIONS):
            mean.add_(values)
        if candidate.settings["outer"] == "whitened":
            whiten(mean.view(shape), values.view(shape), staging)
        if staging.is_offloaded:  # The other copies can run beside the steps, but these two cannot.
            mean.copy_(stored.copy_(mean, non_blocking=True), non_blocking=True)
        mean[-1].item()  # This waits for a GPU.
        return (communicator.clock.now() - start) / len(values)

    return float(max(communicator.allgather(min(time_round() for _ in range(_NUM_TRIALS)))))


def obstacle_within_hosts(
    communicator: Communicator, hosts: HostSplit, parameters: Sequence[torch.Tensor]
) -> str:
    """Returns why the ranks of some host cannot average their gradients, or "". It is collective."""
    # Each rank needs room for its gradients, and the leader for its weights, twice while an algorithm is replaced.
    num_bytes = (hosts.host.size + 2) * sum(each.numel() * max(each.element_size(), 4) for each in parameters)
    own = hosts.host.obstacle_to_averages(parameters[0].device, num_bytes) if hosts.host.size > 1 else ""
    return next(filter(None, communicator.allgather(own)), "")


def measure_within_hosts(
    communicator: Communicator, hosts: HostSplit, parameters: Sequence[torch.Tensor]
) -> float:
    """Returns the slowest host's time per element to sum its GPUs' gradients and return the weights. It is collective.

    Ranks on CPUs share their memory, which costs little beside their steps.
    """
    host, trials = hosts.host, [0.0]
    if host.size > 1 and parameters[0].device.type == "cuda":
        size = min(sum(each.numel() for each in parameters), _MAX_ELEMENTS)
        values, trials = torch.zeros(size, dtype=torch.float32, device=parameters[0].device), []
        with closing(host.on_devices(values)) as devices:
            for _ in range(1 + _NUM_TRIALS):  # The first waits for the other ranks.
                start = communicator.clock.now()
                devices.sum_on_first(values)
                host.barrier()
                devices.broadcast(values)
                values[-1].item()  # This waits for the GPU.
                trials.append((communicator.clock.now() - start) / size)
    return float(max(communicator.allgather(min(trials))))


def spare_bytes(device: torch.device) -> float:
    """Returns the memory that a GPU had left at this process's peak so far, less a reserve for larger batches."""
    if device.type != "cuda":
        return math.inf
    usable = torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_reserved(device)
    return _USABLE_SHARE * usable - torch.cuda.max_memory_allocated(device)


def _random_values(size: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.rand(size, generator=generator, dtype=torch.float32, device="cpu")
