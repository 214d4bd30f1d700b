"""The `Communicator` on torch.distributed. `job.py` creates it."""

from __future__ import annotations

import math
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NoReturn

import torch

from pushreduce.communication.interface.communicator import HostSplit
from pushreduce.communication.interface.errors import NoLockedVectorsError
from pushreduce.communication.interface.handles import Handle
from pushreduce.communication.interface.mailbox import Mailbox
from pushreduce.communication.interface.side_channel import ByteChannel, SideChannel
from pushreduce.communication.interface.stages import Hosts, Notifying, Stage, Stages, WhenDone, run_alone
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.runtime import waiting
from pushreduce.communication.runtime.devices.host_link import HostLink
from pushreduce.communication.runtime.devices.host_memory import HostMemory
from pushreduce.communication.runtime.devices.nccl_stages import NcclStages
from pushreduce.communication.runtime.health import outage, shutdown
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.runtime.stage_threads import (
    after_stream,
    notify,
    run_in_threads,
    sleeping_event,
    transfer_by_gloo,
)
from pushreduce.communication.runtime.status_channel import StatusChannel
from pushreduce.communication.runtime.waiting import FOREVER, RealCommunicator, SingleRankHandle
from pushreduce.communication.torch_distributed import codec, links
from pushreduce.communication.torch_distributed.groups import gloo_groups
from pushreduce.communication.torch_distributed.host_sums import HostSums
from pushreduce.communication.torch_distributed.links import Links
from pushreduce.communication.torch_distributed.mailbox import PointToPointMailbox
from pushreduce.communication.torch_distributed.operations import Operation
from pushreduce.communication.torch_distributed.ranks import Gathering, Ranks
from pushreduce.communication.torch_distributed.scheduler import Scheduler

TIME_LIMIT_VARIABLE = "PUSHREDUCE_TIME_LIMIT_SECONDS"
"""Sets how long a rank waits for others that have not started or not entered an average. 0 means no limit."""
_DEFAULT_TIME_LIMIT_SECONDS = 600


def time_limit_seconds() -> int:
    """Returns the time limit, where 0 means none. By default, it outlasts an outage and TCP's recovery from it."""
    value = os.environ.get(TIME_LIMIT_VARIABLE, "")
    if value.isdecimal():
        return int(value)
    return _DEFAULT_TIME_LIMIT_SECONDS + max((outage.given_seconds() or 0) - outage.DEFAULT_SECONDS, 0)


class TorchDistributed(RealCommunicator):
    """The communicator over gloo and NCCL. The constructor is collective.

    Args:
        ranks: the ranks that take part.
        machines: a value for each rank that is equal for the ranks that share memory.
        local: this rank's index on its host, and the number of ranks there.
    """

    has_locked_vectors = False

    def __init__(self, ranks: Ranks, machines: Sequence[str], local: tuple[int, int]) -> None:
        self._ranks = ranks
        self._machines = list(machines)
        super().__init__(ranks.rank, ranks.size)
        self.local_rank, self.local_size = local
        self.torch_groups = ranks.torch_groups
        self.hosts = Hosts(machines, ranks.rank)
        if ranks.size > 1:
            self._host_link: HostLink | None = None
            host_sums = self._connect_hosts()
            self.sums_within_hosts = None not in host_sums
            self._scheduler = Scheduler(ranks, machines, host_sums)
            self._between_hosts = ranks.new_gloo_group()

    def _connect_hosts(self) -> list[HostSums | None]:
        """Opens the link within this host, and returns the sums for the scheduler's two queues. It is collective."""
        machines = self._machines
        hosts = list(dict.fromkeys(machines))
        # Another launcher's single host has gloo and NCCL to itself, as it would have under DDP.
        if not (1 if has_agent() else 2) <= len(hosts) < self.size:
            return [None, None]
        local = [rank for rank, machine in enumerate(machines) if machine == machines[self.rank]]
        in_host, leaders = self._ranks.split_by(machines)
        if len(local) > 1:
            self._host_link = HostLink(local, self.rank, in_host.allgather)
            gloo_groups.add(self._host_link.gloo)
            shutdown.before_shut_down(self._host_link.close)
        return [
            HostSums(
                local,
                self.rank,
                partial(self._transfer_within_host, queue),
                leaders.new_gloo_group() if leaders is not None and len(hosts) > 1 else None,
                len(hosts),
            )
            for queue in ("fast queue", "slow queue")
        ]

    def run_stages_async(self, values: torch.Tensor, name: str, stages: Stages) -> Handle:
        if self.size == 1 or not values.is_cuda or self.torch_groups is None or self.mixes_devices:
            return self._run_lane(values, name, "stages", stages)
        device, counted = values.device, self._counting(name, stages)
        outcome: Future[None] = Future()
        computed = sleeping_event(device)

        def start(nccl: NcclStages | None) -> None:
            if nccl is None:
                running = run_in_threads(name, counted, device, partial(self._transfer, device), computed)
            else:
                assert computed is not None
                try:
                    running = after_stream(nccl.queue(counted, computed))
                except Exception as error:  # The thread that waits raises it.
                    (running := Future()).set_exception(error)
            running.add_done_callback(partial(_pass_on, outcome))

        return self._post(Operation(name, "stages", values, values, start_stages=start), outcome)

    def _run_lane(self, like: torch.Tensor, name: str, form: str, stages: Stages) -> Handle:
        """Sends the stages through host memory. NCCL would run one lane after the other."""
        device = like.device
        if self.size == 1:
            run_alone(stages, device)
            return SingleRankHandle(like)
        outcome: Future[None] = Future()
        # These messages need no place in the order. The scheduler only notices ranks that differ or stay away.
        on_cpu = torch.empty((), dtype=like.dtype, device="cpu").expand(like.shape)
        handle = self._post(Operation(name, "stages", on_cpu, like, form=form), outcome)
        # Gloo would abort the process if messages of different lengths met.
        key, counted = f"{name} {form} {like.numel()}", self._counting(name, stages)
        running = run_in_threads(
            key, counted, device, partial(self._transfer, device), sleeping_event(device)
        )
        running.add_done_callback(partial(_pass_on, outcome))
        return handle

    def _transfer(self, device: torch.device, name: str, stage: Stage) -> None:
        if stage.is_within_host:
            self._transfer_within_host(name, device, stage)
            return
        with links.ending_job_on_failure("another rank"):
            transfer_by_gloo(self._between_hosts, range(self.size), FOREVER, name, stage)

    def _transfer_within_host(self, name: str, device: torch.device, stage: Stage) -> None:
        assert self._host_link is not None
        with links.ending_job_on_failure("a rank of this host"):
            self._host_link.transfer(torch.device("cpu") if self.mixes_devices else device, name, stage)

    def average_async(self, buffer: torch.Tensor, name: str, *, out: torch.Tensor | None = None) -> Handle:
        if self.size == 1:
            return SingleRankHandle(buffer.clone() if out is None else out.copy_(buffer))
        result = torch.empty_like(buffer) if out is None else out
        if self.mixes_devices and buffer.device.type != "cpu":
            on_host = buffer.cpu()
            return _CopyingBack(self.average_async(on_host, name, out=on_host), result, on_host)
        self._count_average(buffer, name)
        return self._post(Operation(name, "average", buffer, result))

    def broadcast(self, buffer: torch.Tensor, name: str) -> None:
        if self.mixes_devices and buffer.device.type != "cpu":
            on_host = buffer.cpu()
            self.broadcast(on_host, name)
            buffer.data.copy_(on_host)
        elif buffer.numel() > 0 and self.size > 1:
            self._post(Operation(name, "broadcast", buffer, buffer)).wait()

    def explain_slow_link(self) -> None:
        if self.size > 1 and self._scheduler.encryption is not None:
            self._scheduler.encryption.say_if_bottleneck()

    def allgather(self, value: Any) -> list[Any]:
        return self._ranks.allgather(value)

    @property
    def unpickles(self) -> bool:
        return False

    def serialise(self, value: Any) -> bytes:
        return codec.encode(value)

    def deserialise(self, data: bytes) -> Any:
        return codec.decode(data)

    def barrier(self) -> None:
        self._ranks.barrier()

    def wait_until(self, predicate: Callable[[], bool], timeout_seconds: float = math.inf) -> bool:
        return links.wait_until(predicate, timeout_seconds)

    def open_mailbox(self, topology: Topology, *, num_payload_bytes: int, num_slot_rounds: int) -> Mailbox:
        mailbox = PointToPointMailbox(
            self._ranks, topology, num_payload_bytes=num_payload_bytes, num_slot_rounds=num_slot_rounds
        )
        mailbox.count_bytes = self.count_bytes
        return mailbox

    def open_vectors(self, own: torch.Tensor) -> NoReturn:
        raise NoLockedVectorsError(
            "needs remote locks, which the torch backend does not have: choose another algorithm, or install Horovod "
            "and start the job with mpirun or horovodrun"
        )

    def open_side_channel(self) -> SideChannel:
        return TorchSideChannel(self._ranks, time_limit_seconds(), TIME_LIMIT_VARIABLE)

    def open_byte_channel(self) -> ByteChannel:
        return TorchByteChannel(self._ranks)

    def split_by_host(self) -> HostSplit:
        hosts = list(dict.fromkeys(self._machines))
        in_host, leaders = self._ranks.split_by(self._machines)
        among_leaders = None if leaders is None else TorchDistributed(leaders, hosts, (0, 1))
        if among_leaders is not None:
            among_leaders.mixes_devices = self.mixes_devices
        return HostSplit(
            host=HostMemory(in_host.rank, in_host.size, barrier=in_host.barrier, allgather=in_host.allgather),
            leaders=among_leaders,
            host_of_rank=[hosts.index(machine) for machine in self._machines],
        )

    def _post(self, operation: Operation, stages: Future[None] | None = None) -> _Handle:
        self._claim(operation.name)
        self._scheduler.post(operation)
        return _Handle(self, operation, stages or operation.ended)


def _pass_on(outcome: Future[None], running: Future[None]) -> None:
    if (error := running.exception()) is None:
        outcome.set_result(None)
    else:
        outcome.set_exception(error)
    links.notify()


class _Handle:
    """An operation in flight.

    Args:
        outcome: is done once the result is there. That of stages may be so before or after their operation has ended.
    """

    def __init__(self, communicator: TorchDistributed, operation: Operation, outcome: Future[None]) -> None:
        self._communicator = communicator
        self._result = operation.target
        self._operation: Operation | None = operation
        self._outcome = outcome
        self._stalled_before = waiting.stalled_seconds

    def when_done(self, callback: WhenDone) -> None:
        operation, outcome = self._operation, self._outcome
        assert operation is not None

        def after_operation(_: object) -> None:
            if operation.failure is None:
                notify(outcome, callback)
            else:
                callback(operation.failure)

        operation.ended.add_done_callback(after_operation)

    def done(self) -> bool:
        operation = self._operation
        if operation is None or operation.failure is not None:
            return True
        if operation.ended.done():
            return self._outcome.done()
        waited = self._communicator._scheduler.seconds_unanswered(operation)
        waited -= waiting.stalled_seconds - self._stalled_before
        # A limit is a whole number of seconds, and a script's process group may lengthen it at any time.
        if waited > 1 and 0 < (limit := time_limit_seconds()) < waited:
            operation.failure = waiting.waited_too_long(self._communicator.rank, limit, TIME_LIMIT_VARIABLE)
        return operation.failure is not None

    def wait(self) -> torch.Tensor:
        if (operation := self._operation) is not None:
            links.wait_until(self.done)
            if operation.failure is not None:
                raise operation.failure
            self._outcome.result()
            self._operation = None
            self._communicator._outstanding.discard(operation.name)
        return self._result


class _CopyingBack:
    """An average of a host copy of a GPU's tensor, whose mean belongs in `result`."""

    def __init__(self, handle: Handle, result: torch.Tensor, on_host: torch.Tensor) -> None:
        self._handle = handle
        self._result = result
        self._on_host: torch.Tensor | None = on_host
        self._lock = threading.Lock()

    def done(self) -> bool:
        return self._handle.done()

    def wait(self) -> torch.Tensor:
        self._handle.wait()
        self._copy_back()
        return self._result

    def when_done(self, callback: WhenDone) -> None:
        def complete(error: BaseException | None) -> None:
            if error is None:
                self._copy_back()
            callback(error)

        assert isinstance(self._handle, Notifying)
        self._handle.when_done(complete)

    @torch.inference_mode()  # Only this mode may write to tensors that were created in it.
    def _copy_back(self) -> None:
        with self._lock:
            if self._on_host is not None:
                self._result.copy_(self._on_host)
                self._on_host = None


class TorchSideChannel(StatusChannel):
    """A `SideChannel` over the links for small messages."""

    def gather_async(self, header: bytes) -> Gathering:
        gathering: Gathering = self._ranks.gather_async(header)
        return gathering


class TorchByteChannel(ByteChannel):
    """A `ByteChannel` with connections of its own, so that small messages do not wait behind its long ones."""

    def __init__(self, ranks: Ranks) -> None:
        self._inbox: deque[tuple[int, bytes]] = deque()
        self._links = Links(
            ranks.new_gloo_group(for_links=True), lambda *message: self._inbox.append(message)
        )

    def send(self, to: int, message: bytes) -> None:
        self._links.send(to, message)

    def receive(self) -> list[tuple[int, bytes]]:
        return [self._inbox.popleft() for _ in range(len(self._inbox))]
