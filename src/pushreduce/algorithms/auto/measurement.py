"""Measures what the settings are chosen by: the times of averages and of the arithmetic around them.

An average is an all-reduce that returns the mean. Its format is a value of --compression, where "none" is float32. The
arithmetic is that of streaming Local SGD, which compresses and updates one fragment of the model at a time.

A size is a number of elements. A `Staging` allocates messages and state, either on the model's device or,
if they are offloaded, in host memory. A `HostSplit` has two groups of ranks: `host` is those of this rank's
host, and `leaders` is the first rank of every host. `leaders` is None on the other ranks.
"""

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

_FIRST_ELEMENTS = 1 << 10
"""The size of the first message with which the bandwidth is timed. Later sizes are rounded up to multiples of it."""
_MAX_ELEMENTS = 1 << 24
"""The largest size that is timed, however large the model is."""
_GROWTH = 4
"""The largest factor by which a message grows from one timing to the next."""
_ENOUGH_SECONDS = 0.25
"""The least time that an average must take to show the bandwidth."""
_ENOUGH_LATENCIES = 5.0
"""The least multiple of the latency that an average must take to show the bandwidth."""
_MARGIN = 1.2
"""The factor by which a message is made larger than seems necessary, so that it need not grow once more."""
_NUM_TRIALS = 2
"""The number of timings of the arithmetic, of which the fastest counts. A host's exchange gets one more."""
_SUSPECT_RATIO = 1.5
"""An average that takes this many times as long as the one before may have met a busy moment, and is timed again."""
_SAMPLE_COLUMNS = 2048
"""The width of the matrix on which the arithmetic is timed."""
_MAX_ELEMENTS_ON_CPU = 1 << 21
"""The largest size that a CPU is taken to encode quickly."""
_ELEMENTWISE_OPERATIONS = 16
"""The approximate number of elementwise operations on a fragment, from its snapshot to the end of its outer step."""


@dataclass(frozen=True)
class Link:
    """The measured times of averages, which are the same on all ranks."""

    latency_seconds: float
    """The time to average one number."""
    seconds_per_element: dict[str, float]
    """The further time for each element, by the name of the compression. It includes encoding and decoding."""

    def average_seconds(self, num_elements: float, compression: str = "none") -> float:
        """Returns the predicted time to average a message of this size among the workers."""
        return self.latency_seconds + num_elements * self.seconds_per_element[compression]

    def with_estimates(self, compressions: Iterable[str], timed: str) -> Link:
        """Returns a link that also has times for `compressions`, estimated from the measured format `timed`.

        Encoding takes about as long in all formats, so only the transfer is scaled by the size of a message.
        A format that has been measured keeps its time.
        """
        known = self.seconds_per_element
        # The transfer of `timed` follows from that of float32, and the rest of its time counts as encoding.
        transfer = min(known["none"] * _relative_size(timed), known[timed])
        coding = known[timed] - transfer
        estimates = {
            compression: coding + transfer * _relative_size(compression) / _relative_size(timed)
            for compression in compressions
        }
        return Link(self.latency_seconds, estimates | known)

    def is_limited_by_encoding(self, compression: str) -> bool:
        """Returns whether a message in this measured format takes more than twice as long as its bytes alone would."""
        transfer = self.seconds_per_element["none"] * _relative_size(compression)
        return self.seconds_per_element[compression] > 2 * transfer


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
        with_uncompressed: whether to time float32 too, before the `compressions`.
    """
    latency_seconds = _Averages(communicator, Staging(device), "none").sustained_seconds(size=1)
    largest = min(num_elements, _MAX_ELEMENTS)
    seconds_per_element: dict[str, float] = {}
    formats = ["none", *compressions] if with_uncompressed else list(compressions)
    for compression in dict.fromkeys(formats):
        is_on_device = compression == "none" or compressed_on in (None, device)
        staging = Staging(device, offloaded_elements=None if is_on_device else num_elements)
        averages = _Averages(communicator, staging, compression)
        first_size = _FIRST_ELEMENTS
        if "none" in seconds_per_element:  # The bandwidth is known, so the small sizes can be skipped.
            first_size = _large_enough(
                seconds_per_element["none"] * _relative_size(compression), latency_seconds
            )
        size, seconds = _time_large_average(averages, min(first_size, largest), largest, latency_seconds)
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
    """Times averages like `measure_link`, but compressed ones only among the leaders, the hosts' first ranks.

    The time of float32 is that among all ranks, as in all-reduce SGD. The latency and the compressed formats
    are timed among the leaders, which send the messages of local steps if each host is one worker.
    """
    link_of_all_ranks = measure_link(communicator, num_elements, device, compressions=[])
    all_reduce_seconds = link_of_all_ranks.average_seconds(num_elements)
    leaders_link = None
    if hosts.leaders is not None:
        leaders_link = measure_link(
            hosts.leaders, num_elements, device, compressions, compressed_on, with_uncompressed=False
        )
    link: Link = communicator.allgather(leaders_link)[0]  # Rank 0 is always a leader.
    # A `Link` has only one latency. With the leaders' latency, this rate reproduces `all_reduce_seconds`.
    uncompressed = max(all_reduce_seconds - link.latency_seconds, 0.0) / num_elements
    return Link(link.latency_seconds, {"none": uncompressed, **link.seconds_per_element})


def _relative_size(compression: str) -> float:
    """Returns the bytes of a message in this format over those in float32."""
    return format_named(compression).num_bytes(_MAX_ELEMENTS) / (4 * _MAX_ELEMENTS)


def _enough_seconds(latency_seconds: float) -> float:
    """Returns how long an average must take for its time to show the bandwidth rather than the latency."""
    return max(_ENOUGH_SECONDS, _ENOUGH_LATENCIES * latency_seconds)


def _large_enough(seconds_per_element: float, latency_seconds: float) -> int:
    """Returns a size whose transfer alone shows the bandwidth, but no more than a CPU can encode quickly."""
    size = _MARGIN * _enough_seconds(latency_seconds) / max(seconds_per_element, 1e-15)
    return min(_FIRST_ELEMENTS * math.ceil(size / _FIRST_ELEMENTS), _MAX_ELEMENTS_ON_CPU)


def _time_large_average(
    averages: _Averages, size: int, largest: int, latency_seconds: float
) -> tuple[int, float]:
    """Enlarges a message until it shows the bandwidth, and returns its size and its sustained time.

    The message begins with `size` elements. It stops at `largest`, even if its average is still too short.
    """
    enough = _enough_seconds(latency_seconds)
    while (seconds := averages.sustained_seconds(size)) < enough and size < largest:
        # The last message should be only just large enough, because a short job may send little more.
        needed_growth = _MARGIN * (enough - latency_seconds) / max(seconds - latency_seconds, 1e-9)
        grown_size = size * min(needed_growth, _GROWTH)
        size = min(_FIRST_ELEMENTS * math.ceil(grown_size / _FIRST_ELEMENTS), largest)
    return size, seconds


@dataclass(frozen=True)
class _Averages:
    """Times averages in one format. The methods are collective, and return the same on all ranks."""

    communicator: Communicator
    staging: Staging
    compression: str

    def sustained_seconds(self, size: int) -> float:
        """Returns the time of an average that directly follows another, as on a link that is kept busy.

        The first average after a pause does not count. It may be slow while TCP's window grows, or fast while a traffic
        shaper lets a burst pass.
        """
        first, second = self._time_two_in_a_row(size)
        if second <= _SUSPECT_RATIO * first:
            return second
        _, repeated = self._time_two_in_a_row(size)
        return min(second, repeated)

    def _time_two_in_a_row(self, size: int) -> list[float]:
        """Returns the times of two consecutive averages of `size` elements."""
        communicator = self.communicator
        # Random values keep a VPN that compresses its traffic from looking faster than it is.
        values = _random_values(size)
        message = self.staging.empty(size, values.dtype)
        mean = self.staging.empty(size, values.dtype)
        own_seconds = []
        communicator.barrier()
        for _ in range(2):
            message.copy_(values)
            start = communicator.clock.now()
            self._average(message, mean)
            own_seconds.append(communicator.clock.now() - start)
        # The ranks begin at different times, so only their mean is the duration of one average.
        return [fmean(by_rank) for by_rank in zip(*communicator.allgather(own_seconds), strict=True)]

    def _average(self, message: torch.Tensor, mean: torch.Tensor) -> None:
        """Averages `message` over the ranks into `mean`, and waits until the result is there."""
        name = f"auto.{self.compression}.{len(message)}"  # The ranks match their averages by name.
        if self.compression == "none":
            self.communicator.average(message, name, out=mean)
        else:
            wire_format = format_named(self.compression)
            with self.staging.aside():  # It selects the model's GPU for values in host memory.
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

    The outer step applies the workers' mean change to the fragment. Whitening first evens out the
    singular values of that change.

    Args:
        num_elements: the number of weights that the ranks synchronise. Only a sample of limited size is timed.
        candidate: the settings whose compression and outer step are imitated.
        state_device: where the algorithm's state and messages are stored. The arithmetic runs on `device` in any case.
    """
    size = min(num_elements, _MAX_ELEMENTS_ON_CPU if state_device.type == "cpu" else _MAX_ELEMENTS)
    # The sample is shaped as a matrix, because the whitened outer step works on singular values.
    shape = (math.ceil(size / _SAMPLE_COLUMNS), _SAMPLE_COLUMNS)
    wire_format = format_named(candidate.compression)
    values = _random_values(math.prod(shape)).to(device)
    # Offloaded state passes through the GPU in pieces, whose size `Staging` derives from that of the whole model.
    staging = Staging(device, offloaded_elements=None if state_device == device else num_elements)
    in_host_memory = staging.empty(len(values) if staging.is_offloaded else 0, values.dtype)
    mean = torch.empty_like(values)
    payload = values.new_empty(wire_format.num_bytes(len(values)), dtype=torch.uint8)

    def time_round() -> float:
        """Imitates the arithmetic of one round of streaming Local SGD, and returns its time per element."""
        start = communicator.clock.now()
        wire_format.encode(values, payload)
        # These stand for decoding the mean, adding a peer's message, and subtracting for the rounding error.
        for alpha in (None, 1.0, -1.0):
            wire_format.decode(payload, mean, alpha=alpha)
        for _ in range(_ELEMENTWISE_OPERATIONS):
            mean.add_(values)
        if candidate.settings["outer"] == "whitened":
            whiten(matrix=mean.view(shape), momentum=values.view(shape), staging=staging)
        if staging.is_offloaded:  # Of a round's copies to and from host memory, only two delay the steps.
            in_host_memory.copy_(mean, non_blocking=True)
            mean.copy_(in_host_memory, non_blocking=True)
        mean[-1].item()  # This waits for a GPU.
        return (communicator.clock.now() - start) / len(values)

    own_seconds = min(time_round() for _ in range(_NUM_TRIALS))
    return float(max(communicator.allgather(own_seconds)))


def measure_copy(communicator: Communicator, num_elements: int, device: torch.device) -> float:
    """Returns the slowest rank's time per element to copy float32 values on its device. It is collective."""
    source = torch.zeros(min(num_elements, _MAX_ELEMENTS), dtype=torch.float32, device=device)
    target = torch.zeros_like(source)

    def time_copy() -> float:
        start = communicator.clock.now()
        target.copy_(source)
        target[-1].item()  # This waits for a GPU.
        return (communicator.clock.now() - start) / len(source)

    return float(max(communicator.allgather(min(time_copy() for _ in range(1 + _NUM_TRIALS)))))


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
