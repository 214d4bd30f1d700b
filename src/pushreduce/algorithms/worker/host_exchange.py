"""Sums the payloads of a host's ranks and copies the leader's parameters to them, in every step.

Ranks that compute on CPUs use shared memory, and ranks on GPUs use a `DeviceGroup`. `host_weights.py` decides when this
happens.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

import torch

from pushreduce.communication.interface.communicator import HostGroup
from pushreduce.communication.interface.flat import FlatParameters


class HostExchange(ABC):
    """The interface for exchanges within a host. The leader is rank 0 of the host.

    Args:
        host: the ranks of the host.
        parameters: this rank's parameters.
        num_elements: the length of a payload, which has the parameters' payload dtype.
        num_counters: the number of elements at its end that the CPU writes and reads.

    Raises:
        RuntimeError: on this rank only, if it runs out of memory.
    """

    row: torch.Tensor
    """This rank's payload [num_elements], which must be written before `sum`."""
    total: torch.Tensor
    """The sum of all rows [num_elements], after `sum`. Only the leader may overwrite it, as the memory may be shared.
    """

    counters: torch.Tensor
    """This rank's counters [num_counters] in CPU memory. They replace the end of `row`, and may be that end."""
    total_counters: torch.Tensor
    """The sum of all ranks' `counters`, after `sum`."""

    def __init__(
        self, host: HostGroup, parameters: FlatParameters, num_elements: int, num_counters: int
    ) -> None:
        self._num_counters = num_counters
        # A reference to `parameters` would keep their old memory alive after the leader's algorithm has moved them.
        self._host = host
        self._num_elements = num_elements
        self._dtype = parameters.payload_dtype
        self._layout = [(len(buffer), buffer.dtype) for buffer in parameters.buffers]

    @abstractmethod
    def connect(self) -> None:
        """Connects the ranks. It is collective, and must be called first once every rank has created its exchange.

        Raises:
            ValueError: on all ranks of the host, if shared memory is too small or the devices cannot reach each other.
        """

    @abstractmethod
    def sum(self) -> None:
        """Sums the rows into `total`. It is collective, and all but the leader may get only the counters."""

    @abstractmethod
    def adopt(self, parameters: FlatParameters) -> None:
        """Registers the parameters that the other ranks copy. The leader calls it before the first step."""

    @abstractmethod
    def copy_from_leader(self, buffers: Sequence[torch.Tensor]) -> None:
        """Overwrites `buffers` with the leader's. It is collective, and must be called between two barriers of the
        host.

        Args:
            buffers: this rank's flat parameter buffers. On the leader, they must be those passed to `adopt`.
        """

    def close(self) -> None:  # Shared memory is freed with its last tensor.
        """Frees the resources on the devices. It is collective."""


class SharedMemoryExchange(HostExchange):
    """An exchange through shared CPU memory. The ranks sum together in one pass and each copies the parameters once."""

    def connect(self) -> None:
        host = self._host
        num_elements = self._num_elements
        self._rows = host.shared(host.size * num_elements, self._dtype).view(host.size, num_elements)
        self._leaders_buffers = [host.shared(length, dtype) for length, dtype in self._layout]
        self.row = self._rows[host.rank]
        self.total = self._rows[0]
        first = num_elements - self._num_counters
        self.counters = self.row[first:]
        self.total_counters = self.total[first:]

    def sum(self) -> None:
        self._host.sum_rows(self._rows)

    def adopt(self, parameters: FlatParameters) -> None:
        parameters.move_to(self._leaders_buffers)

    def copy_from_leader(self, buffers: Sequence[torch.Tensor]) -> None:
        if self._host.rank > 0:
            for ours, leaders in zip(buffers, self._leaders_buffers, strict=True):
                ours.copy_(leaders)


class DeviceExchange(HostExchange):
    """An exchange between the ranks' GPUs, ordered with their computation. The order of summation is not defined."""

    def __init__(
        self, host: HostGroup, parameters: FlatParameters, num_elements: int, num_counters: int
    ) -> None:
        super().__init__(host, parameters, num_elements, num_counters)
        self.row = torch.empty(num_elements, dtype=self._dtype, device=parameters.device)
        self.total = self.row

    def connect(self) -> None:
        host = self._host
        self._devices = host.on_devices(self.row)
        self._counter_rows = host.shared(host.size * self._num_counters, self._dtype).view(host.size, -1)
        self.counters = self._counter_rows[host.rank]
        self.total_counters = self._counter_rows[0]

    def sum(self) -> None:
        self._host.sum_rows(self._counter_rows)
        self._devices.sum_on_first(self.row[: self._num_elements - self._num_counters])

    def adopt(self, parameters: FlatParameters) -> None:
        """Does nothing, because the parameters are broadcast from their current memory."""

    def copy_from_leader(self, buffers: Sequence[torch.Tensor]) -> None:
        for buffer in buffers:
            self._devices.broadcast(buffer)

    def close(self) -> None:
        self._devices.close()


def exchange_for(parameters: FlatParameters) -> type[HostExchange]:
    """Returns the class of exchange that suits the parameters' device."""
    return SharedMemoryExchange if parameters.device.type == "cpu" else DeviceExchange
