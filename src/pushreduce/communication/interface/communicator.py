"""The interface between an algorithm and the cluster that it runs on.

Real and emulated clusters use `HorovodMPI` in `mpi/horovod_mpi.py` or `TorchDistributed` in
`torch_distributed/communicator.py`. `SimulatedCommunicator` in `simulated/communicator.py` runs in virtual time. An
algorithm receives a communicator and never uses a backend or the system clock directly.
"""

from __future__ import annotations

import math
import pickle
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NoReturn

import torch

from pushreduce.communication.interface.averaging import Averaging
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.locked_vectors import LockedVectors
from pushreduce.communication.interface.mailbox import Mailbox
from pushreduce.communication.interface.side_channel import ByteChannel, SideChannel
from pushreduce.communication.interface.stages import Hosts, Stages
from pushreduce.communication.interface.topology import Topology

_BESIDE_TRAINING = ("auto.", "consensus.buffers", "consensus.weights", "observer.")
"""How the names of the averages begin that measure the link, or serve an evaluation or a checkpoint."""


Work = Iterator[Callable[[], bool]]
"""A generator that yields wherever it has to wait. It may be resumed once the condition that it has yielded holds."""


class Observer(ABC):
    """One rank's end of the channel through which ranks pool a run's figures, without waiting for each other."""

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._arrived: list[tuple[int, bytes]] = []

    @abstractmethod
    def average_async(self, buffer: torch.Tensor, name: str) -> Handle:
        """Starts to replace `buffer` by its mean over all ranks. Only one average of a name may be in flight."""

    @abstractmethod
    def report(self, value: Any) -> None:
        """Sends plain data to rank 0. The reports of one rank arrive in order."""

    def has_reports(self) -> bool:
        """Returns whether `take_reports` has anything. All ranks call it regularly, because that moves the messages."""
        return bool(self._arrived)

    def take_reports(self) -> list[tuple[int, Any]]:
        """Returns the reports that have arrived, each with its sender."""
        arrived, self._arrived = self._arrived, []
        return [(rank, self._communicator.deserialise(message)) for rank, message in arrived]

    @abstractmethod
    def complete(self, work: Work) -> None:
        """Runs this rank's work to its end. It is collective."""


class DeviceGroup(ABC):
    """The ranks of one host, each with its own device. All ranks must call the collectives in the same order.

    A collective is ordered with the work on the device's current stream, and may still be running when the call
    returns. Only a host barrier detects a rank that has exited, so one must precede each collective. The sums
    include that barrier.
    """

    @abstractmethod
    def sum_in_place(self, tensor: torch.Tensor) -> None:
        """Replaces `tensor` with its sum over all ranks. Its shape and dtype must be the same on all of them."""

    def sum_on_first(self, tensor: torch.Tensor) -> None:
        """Works like `sum_in_place`, but only the host's rank 0 is sure to get the sum, which halves the traffic."""
        self.sum_in_place(tensor)

    @abstractmethod
    def broadcast(self, tensor: torch.Tensor) -> None:
        """Overwrites `tensor` with that of the host's rank 0. Call it directly after a host barrier."""

    @abstractmethod
    def close(self) -> None:
        """Releases the group's device resources. It is collective and idempotent."""


class HostGroup(ABC):
    """The ranks of one host, which share memory. All ranks must call the collectives in the same order.

    These collectives bypass Horovod's queue, where they would wait behind all-reduces on the slow network.
    """

    rank: int
    """The local rank within this host."""
    size: int

    @abstractmethod
    def barrier(self, num_bytes: int = 0) -> None:
        """Blocks until every rank of the host has entered. Their earlier writes to shared memory are then visible.

        Args:
            num_bytes: the bytes that each rank has summed or copied since the last barrier. Only virtual time uses it.
        """

    @abstractmethod
    def shared(self, num_elements: int, dtype: torch.dtype) -> torch.Tensor:
        """Allocates an uninitialised tensor [num_elements] that all ranks of the host share. It is collective.

        The memory stays allocated as long as any rank holds its tensor.

        Raises:
            ValueError: on all ranks of the host, if there is not enough shared memory.
        """

    @abstractmethod
    def on_devices(self, scratch: torch.Tensor) -> DeviceGroup:
        """Creates the group of this host's devices. It is collective.

        Args:
            scratch: a tensor on this rank's device.

        Raises:
            ValueError: on all ranks of the host, if no backend supports this type of device.
        """

    def obstacle_to_averages(self, device: torch.device, num_bytes: int) -> str:
        """Returns why the ranks cannot average tensors on their devices, or "". It is collective.

        Args:
            num_bytes: the shared memory that tensors on the CPU would need.
        """
        return ""

    def sum_rows(self, rows: torch.Tensor) -> None:
        """Sums the shared tensor `rows` [size, elements] into its first row, in rank order. It blocks.

        Rank i must have written row i before the call. Each rank sums a share of the columns.
        """
        self.barrier()
        num_elements = rows.shape[1]
        start, stop = (num_elements * rank // self.size for rank in (self.rank, self.rank + 1))
        total = rows[0, start:stop]
        for row in rows[1:, start:stop]:
            total.add_(row)
        self.barrier(rows[0].nbytes)


def dtype_of_sum(dtype: torch.dtype) -> torch.dtype:
    """Returns the dtype in which a tensor of `dtype` is sent and summed.

    16-bit types are widened, because Horovod 0.28 does not support bfloat16 and accumulates float16 in float16.
    """
    return torch.float32 if dtype in (torch.bfloat16, torch.float16) else dtype


@dataclass(frozen=True)
class HostSplit:
    """A rank's groups when each host, rather than each rank, is one worker."""

    host: HostGroup
    leaders: Communicator | None
    """The communicator of the leaders (each host's first rank), ordered by host. It is None on all other ranks."""
    host_of_rank: list[int]
    """The index of each rank's host. Hosts are numbered in the order of their first ranks."""


class Communicator(Averaging):
    """A rank's connection to all other ranks.

    All ranks must call `broadcast`, `allgather`, `barrier` and the other collectives in the same order. Averages are
    the exception: they are matched by name, so ranks may start them in any order.
    """

    local_rank: int
    """The rank among the processes of this host."""
    local_size: int
    host_label: str = ""
    """The name of this rank's host in messages, if a launcher knows it by another than its host name."""
    is_real: bool = False
    """Whether the rank is a process of its own, which runs in real time and uses the machine's network."""
    can_wait_in_backward: bool = True
    """Whether a rank may wait or sleep inside a hook that `backward()` runs."""
    can_mix_devices = False
    mixes_devices = False
    """All ranks set it if only some compute on GPUs. Those then post their operations from host memory."""
    has_locked_vectors: bool = True
    """Whether the backend supports `open_vectors`."""
    can_split_by_host: bool = True
    """Whether the job was started in a way that allows `split_by_host`, if it has several hosts with several ranks."""
    stood_still_seconds: float = 0.0
    """The part of this process's waiting time during which it could not run, because it was suspended or its host was
    overloaded.
    """
    _untaken_bytes = 0

    def average(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> torch.Tensor:
        """Returns the mean of `buffer` over all ranks. This is the blocking form of `average_async`."""
        return self.average_async(buffer, name, out=out).wait()

    @cached_property
    def hosts(self) -> Hosts:
        return Hosts(range(self.size), self.rank)

    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> Handle:
        raise ValueError(
            f"{type(self).__name__} cannot send compressed values: implement run_stages_async, or do not use "
            "compression"
        )

    def _counting(self, name: str, stages: Stages) -> Stages:
        """Passes on the stages of an average, and counts the bytes that this rank sends to other hosts."""
        for stage in stages:
            if not (stage.is_within_host or name.startswith(_BESIDE_TRAINING)):
                self.count_bytes(sum(tensor.nbytes for tensor in stage.sends.values()))
            yield stage
            del stage  # The arithmetic may free its tensors.

    def take_bytes_on_wire(self) -> int:
        """Returns the bytes that have been counted since the last call. See `Stats.bytes_on_wire`."""
        num_bytes = self._untaken_bytes
        self._untaken_bytes -= num_bytes  # A background thread may have counted more by now.
        return num_bytes

    def count_bytes(self, num_bytes: int) -> None:
        """Counts bytes that travel between ranks. A backend passes it to its mailboxes and locked vectors."""
        self._untaken_bytes += num_bytes

    def _count_average(self, buffer: torch.Tensor, name: str) -> None:
        """Counts a rank's part of a ring all-reduce. A backend calls it once for each exact average."""
        if not name.startswith(_BESIDE_TRAINING):
            payload = buffer.numel() * dtype_of_sum(buffer.dtype).itemsize
            self.count_bytes(round((self.size - 1) * 2 / self.size * payload))

    @abstractmethod
    def broadcast(self, buffer: torch.Tensor, name: str) -> None:
        """Overwrites `buffer` on every rank with that of rank 0. It blocks."""

    @abstractmethod
    def allgather(self, value: Any) -> list[Any]:
        """Returns every rank's `value`, a small object that `serialise` accepts, in rank order. It blocks."""

    @property
    def unpickles(self) -> bool:
        """Whether this backend trusts its ranks, and so sends any object that can be pickled."""
        return True

    def serialise(self, value: Any) -> bytes:
        """Returns `value` in the form in which this backend sends objects.

        Every backend accepts plain data: numbers, text, containers, paths, tensors, dataclasses and named tuples.
        """
        return pickle.dumps(value)

    def deserialise(self, data: bytes) -> Any:
        """Returns the object that `serialise` has turned into `data`."""
        return pickle.loads(data)

    @abstractmethod
    def barrier(self) -> None:
        """Blocks until every rank has entered the barrier."""

    @abstractmethod
    def wait_until(self, predicate: Callable[[], bool], timeout_seconds: float = math.inf) -> bool:
        """Blocks until `predicate()` is true or the timeout expires, and returns whether the predicate is true.

        Signal handlers and aborts can interrupt the wait.
        """

    def hold_averages_until(self, time_seconds: float) -> None:
        """Lets this rank's next averages start no earlier than a time of `clock`, and returns at once.

        It takes the place of sleeping inside `backward()`, so only a rank that cannot wait there implements it.
        """

    @abstractmethod
    def open_mailbox(self, topology: Topology, *, num_payload_bytes: int, num_slot_rounds: int) -> Mailbox:
        """Opens a mailbox over all ranks. It is collective, and the mailbox lasts until `free()` or process exit.

        Raises:
            ValueError: on all ranks, if MPI windows cannot be created or lose data. The message names the MPI library,
                the transport and the remedy.
        """

    @abstractmethod
    def open_vectors(self, own: torch.Tensor) -> LockedVectors:
        """Opens one vector per rank, which any rank can update under a lock.

        The call is collective. The vectors last until `free()` or process exit.

        Args:
            own: the initial value of this rank's vector, which is copied to CPU memory. It is one-dimensional. Its
                length may differ between ranks, but its floating-point dtype may not.

        Raises:
            NoLockedVectorsError: if `has_locked_vectors` is False.
            ValueError: in the same cases as `open_mailbox`.
        """

    def open_side_channel(self) -> SideChannel:
        """Opens a channel for the collective calls of a user's own script. It is collective. Call it only once.

        Algorithms do not use it, so a communicator that serves only algorithms need not implement it.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement open_side_channel for this use")

    def open_byte_channel(self) -> ByteChannel:
        """Opens a new channel for background transfers. It is collective, and needs at least two ranks.

        Checkpoint replication and a loop with divided batches need it. Among real ranks, `DistributedOptimizer` also
        uses it for small messages if it exists.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement open_byte_channel for this use")

    def open_observer(self) -> Observer:
        """Opens the channel for a run's figures. It is collective."""
        raise NotImplementedError(f"{type(self).__name__} must implement open_observer for this use")

    @abstractmethod
    def split_by_host(self) -> HostSplit:
        """Groups the ranks that share memory, and connects the leaders of those groups. It is collective.

        Raises:
            ValueError: on all ranks, if the job was not started with `connect(worker="host")`.
        """

    def explain_slow_link(self) -> None:
        """Tells the user if the backend itself slows the link. Call it when a job suffers from the link's speed."""

    @abstractmethod
    def at_end(self, left_undone: Callable[[], str]) -> None:
        """Registers a callback that describes the work that this rank has left unfinished when it exits.

        If other ranks then wait for this rank in vain, the job ends with that description as its error. An empty string
        means that nothing is unfinished. The callback outlives the object that registers it, so it should reference
        little memory.
        """

    @abstractmethod
    def abort(self, message: str, exit_code: int = 1) -> NoReturn:
        """Prints `message` and terminates every rank of the job. It does not return."""
