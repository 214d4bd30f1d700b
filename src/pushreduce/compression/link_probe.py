"""Measures in a fraction of a second how long the ranks take to average float32 values."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import Handle
from pushreduce.compression.bucket_messages import Wait

_FIRST_ELEMENTS = 1 << 10
MAX_ELEMENTS = 1 << 22
_MAX_GROWTH = 16
_ENOUGH_SECONDS = 0.1
_ENOUGH_LATENCIES = 3.0
"""A transfer shows the bandwidth if it takes this many latencies, and at least `_ENOUGH_SECONDS`."""
_MARGIN = 1.3


class Link(NamedTuple):
    """The measured times of an average, which are the same on all ranks."""

    latency_seconds: float
    seconds_per_element: float

    def average_seconds(self, num_elements: float) -> float:
        """Returns the time to average a message of this size."""
        return self.latency_seconds + num_elements * self.seconds_per_element


def gather_async(communicator: Averaging, own: Sequence[float], name: str) -> Handle:
    """Starts to collect a row of numbers from every rank, with the same bits on all."""
    rows = torch.zeros(communicator.size, len(own), dtype=torch.float32, device="cpu")
    rows[communicator.rank] = torch.tensor(own, dtype=torch.float32, device="cpu") * communicator.size
    return communicator.average_async(rows, name)


def probe_link(
    communicator: Averaging,
    control: Averaging,
    num_elements: int,
    device: torch.device,
    name: str,
    wait: Wait,
) -> Link:
    """Times averages of growing size, up to `num_elements`. It is collective, and equal on the ranks of `control`."""

    def seconds_of(size: int) -> float:
        # Random values keep a VPN that compresses its traffic from looking faster than it is.
        generator = torch.Generator().manual_seed(0)
        values = torch.rand(size, generator=generator, dtype=torch.float32, device="cpu").to(device)
        began_at = communicator.clock.now()
        wait(communicator.average_async(values, f"{name}.{size}", out=values))[-1].item()
        by_rank = wait(gather_async(control, [communicator.clock.now() - began_at], name))
        return float(by_rank.min())  # The others have also waited for that rank.

    latency = min(seconds_of(1), seconds_of(1))
    enough = max(_ENOUGH_SECONDS, _ENOUGH_LATENCIES * latency)
    largest = max(min(num_elements, MAX_ELEMENTS), 1)
    size = min(_FIRST_ELEMENTS, largest)
    while (transfer := seconds_of(size) - latency) < enough and size < largest:
        size = min(int(size * min(_MARGIN * enough / max(transfer, 1e-9), _MAX_GROWTH)), largest)
    # The first average of a size may be slow while TCP's window grows, or have met a busy moment.
    transfer = min(transfer, seconds_of(size) - latency)
    return Link(latency, max(transfer, 0.0) / size)
