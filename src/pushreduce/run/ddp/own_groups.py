"""The process groups of a script under `--ddp` where it cannot have torch's own. They follow gloo's rules.

The default group's collective calls go through the coordinator. All other groups, and `send` and `recv`, use messages
between pairs of ranks, so each group has its own order of calls, and any thread may use it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import nullcontext
from datetime import timedelta
from functools import cache
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.interface.errors import CoordinationError
from pushreduce.communication.torch_distributed import codec
from pushreduce.optimizer.collectives import tensors
from pushreduce.optimizer.collectives.group_calls import GroupCalls, Later, Tensors, fill
from pushreduce.optimizer.collectives.process_group import ProcessGroupOverMPI, may_use_coordinator
from pushreduce.run.ddp import time_limits
from pushreduce.run.ddp.messages import PeerMessages, Ticket
from pushreduce.uncompiled import uncompiled

_RING_BYTES = 1 << 16
"""The size of a whole from which its parts go round a ring. Below it, the further hops would cost more."""
_WorkBase: Any = dist.Work


class _Work(_WorkBase):
    """The handle of a call whose own messages have been sent. It writes the outputs once the others have arrived.

    Args:
        missing_ranks: Returns the ranks whose messages have yet to arrive.
    """

    def __init__(
        self,
        group: Subgroup,
        outputs: Tensors,
        results: Later[Tensors],
        missing_ranks: Callable[[], Collection[int]],
    ) -> None:
        super().__init__()
        self._group = group
        self.outputs = outputs
        self._results: Later[Tensors] | None = results
        self._missing_ranks = missing_ranks
        self._lock = threading.Lock()
        self._error: Exception | None = None
        """The call's error, which `wait` raises whichever thread has met it."""
        self.earlier: Sequence[_Work] = ()
        """The group's unfinished collective calls before this one, which are complete when this one is."""
        self.sender = -1
        """The rank whose message a `recv` from any rank has taken."""

    @uncompiled
    def wait(self, timeout: timedelta | None = None) -> bool:
        for work in self.earlier:
            work.wait(timeout)
        self.earlier = ()
        if self._results is not None:
            self._group.wait_for(self._missing_ranks, timeout, self.outputs[0] if self.outputs else None)
            self._write_outputs()
        if self._error is not None:
            raise self._error
        return True

    def advance(self) -> bool:
        """Writes the outputs if that needs no waiting, and returns whether the call is over. It never raises."""
        earlier_are_over = all(work._results is None for work in self.earlier)
        if self._results is not None and earlier_are_over and not self._missing_ranks():
            with torch.inference_mode():  # Only this mode may write to tensors that were created in it.
                self._write_outputs()
        return self._results is None

    def _write_outputs(self) -> None:
        with self._lock:
            try:
                if self._results is not None:
                    fill(self.outputs, self._results())
            except Exception as error:
                self._error = error
            self._results = None

    def is_completed(self) -> bool:
        return (self._results is None or not self._missing_ranks()) and self.wait()

    def result(self) -> list[torch.Tensor]:
        self.wait()
        return list(self.outputs)

    def get_future(self) -> torch.futures.Future[list[torch.Tensor]]:
        return torch_private.completed_future(self.result())

    def _source_rank(self) -> int:
        return self.sender


class Subgroup(GroupCalls):
    """A group of any ranks. In a collective call, each member sends its tensors to all others.

    Large all-gathers and reduce-scatters go round a ring instead, and wait for it, because each member passes parts on.

    Args:
        members: The members' ranks in the whole job, in the order of their ranks in the group.
        topic: The name of the group in its messages.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        messages: PeerMessages,
        members: Sequence[int],
        topic: str,
        timeout: timedelta,
    ) -> None:
        super().__init__(members.index(coordinator.communicator.rank), len(members))
        self._coordinator = coordinator
        self._messages = messages
        self._members = members
        self._topic = topic
        self._timeout = timeout
        self._started: list[Later[list[Any]]] = []
        """The exchanges of the call that is being started."""
        self._tickets: list[Ticket] = []
        """The messages that those exchanges need."""
        self._unfinished: list[_Work] = []

    def wait_for(
        self,
        missing_ranks: Callable[[], Collection[int]],
        timeout: timedelta | None,
        output: torch.Tensor | None,
    ) -> None:
        """Waits until no rank is missing. After the timeout it raises a RuntimeError, which a script may catch."""
        seconds = (timeout or self._timeout).total_seconds()
        with tensors.timed_call(self._coordinator, output) if may_use_coordinator() else nullcontext():
            has_all = self._messages.wait_for(missing_ranks, seconds)
        if not has_all:
            raise dist.DistBackendError(
                f"rank {self._members[self._rank]} has reached its timeout of {seconds:g} s, while it waited for the "
                f"ranks {sorted(set(missing_ranks()))} in a call of the group of {list(self._members)}"
            )

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout
        time_limits.allow_waits_of(timeout, self._coordinator)

    def _advancing(self, work: _Work) -> _Work:
        """Returns `work`, whose outputs arrive even if nobody waits. On a GPU, only a wait could order the streams."""
        is_plain = all(output.is_cpu and not output.is_sparse for output in work.outputs)
        if is_plain and not work.advance():
            self._coordinator.background_tasks.add(work.advance)
        return work

    # -- collective calls ------------------------------------------------------------------------------------------

    @uncompiled
    def barrier(self, opts: Any = None) -> _Work:
        self._exchange("dist.barrier()", None)
        return self._work([], list)

    @uncompiled
    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        self._send_to_members("dist.monitored_barrier()", None)  # The coordinator would not keep the timeout.
        # A timeout of zero expires at once here, whereas `wait` takes it for none.
        self._work([], list).wait(timedelta.resolution if timeout == timedelta() else timeout)

    def _reduce(
        self, name: str, tensor: torch.Tensor, operation: str, *, is_in_place: bool = False
    ) -> Later[torch.Tensor]:
        tensors.check_operation(name, operation)
        self._coordinator.num_reduced_elements += tensor.numel()
        parts = self._exchange(f"{name} of {tensors.describe(tensor)} by {operation}", self._packed(tensor))
        return lambda: tensors.combine([*map(codec.unpack_tensor, parts())], operation)

    def _gather(self, name: str, tensor: torch.Tensor) -> Later[list[torch.Tensor]]:
        tensors.count_gathered(self._coordinator, tensor)
        parts = self._exchange(name, self._packed(tensor))
        return lambda: [*map(codec.unpack_tensor, parts())]

    def _gather_parts(self, name: str, tensor: torch.Tensor, num_bytes: int) -> Later[list[torch.Tensor]]:
        if num_bytes < _RING_BYTES or self._size <= 2:
            return self._gather(name, tensor)
        tensors.count_gathered(self._coordinator, tensor)
        self._meet(name)
        parts = {self._rank: tensor}
        for distance in range(1, self._size):
            sent = parts[(self._rank - distance + 1) % self._size]
            parts[(self._rank - distance) % self._size] = self._pass_on(name, sent)
        return lambda: [parts[rank].to(tensor.device) for rank in range(self._size)]

    def _reduce_part(self, name: str, parts: Tensors, operation: str) -> Later[torch.Tensor]:
        if sum(part.nbytes for part in parts) < _RING_BYTES:
            return super()._reduce_part(name, parts, operation)
        tensors.check_operation(name, operation)
        self._coordinator.num_reduced_elements += sum(part.numel() for part in parts)
        self._meet(name := f"{name} of {tensors.describe(parts[0])} by {operation}")
        for work in self._unfinished:  # The parts may be their outputs.
            work.wait()
        is_scaled = operation == "mean" and parts[0].is_floating_point()  # A sum could overflow in float16.
        if is_scaled:
            parts = [part.detach() / self._size for part in parts]
        total = parts[self._rank - 1].detach()
        for distance in range(2, self._size + 1):
            own = parts[self._rank - distance].detach()
            received = self._pass_on(name, total).to(own.device)
            total = tensors.combine([received, own], "sum" if operation == "mean" else operation)
        return lambda: total // self._size if operation == "mean" and not is_scaled else total

    def _pass_on(self, name: str, tensor: torch.Tensor) -> torch.Tensor:
        """Sends a tensor to the next member, and waits for that of the previous one."""
        topic = f"{self._topic} ring"
        following = self._members[(self._rank + 1) % self._size]
        self._messages.send(following, topic, codec.encode([name, self._packed(tensor)]))
        ticket = self._messages.claim(self._members[self._rank - 1], topic)
        self.wait_for(lambda: self._senders_of_missing([ticket]), None, tensor)
        return codec.unpack_tensor(self._value_in(ticket, name))

    def _broadcast(self, name: str, tensor: torch.Tensor, root: int) -> Later[torch.Tensor]:
        own = self._packed(tensor) if self._rank == root else None
        parts = self._exchange(f"{name} of {tensors.describe(tensor)} from rank {root}", own)
        return lambda: codec.unpack_tensor(parts()[root])

    def _packed(self, tensor: torch.Tensor) -> list[Any]:
        """Returns a tensor's values. As with NCCL, they include the results of the group's earlier calls."""
        for work in self._unfinished:
            if any(_share_memory(tensor, output) for output in work.outputs):
                work.wait()
        return codec.pack_tensor(tensor)

    def _exchange(self, name: str, value: Any) -> Later[list[Any]]:
        self._meet(name)
        return self._send_to_members(name, value)

    def _meet(self, name: str) -> None:
        """Lets a running algorithm serve a rank that has more steps."""
        coordinator = self._coordinator
        if coordinator.members and self._size == coordinator.communicator.size and may_use_coordinator():
            coordinator.barrier(name)

    def _value_in(self, ticket: Ticket, name: str) -> Any:
        """Takes a message that has arrived, and checks that it belongs to the named call."""
        other_name, value = codec.decode(self._messages.take(ticket))
        if other_name != name:
            raise CoordinationError(
                f"rank {self._members[self._rank]} has called {name}, but rank {ticket.sender} has called "
                f"{other_name}: all ranks of a group must make the same calls in the same order"
            )
        return value

    def _send_to_members(self, name: str, value: Any) -> Later[list[Any]]:
        """Sends a value to all members, and claims theirs."""
        data = codec.encode([name, value])
        for member in self._members:
            self._messages.send(member, self._topic, data)
        tickets = [self._messages.claim(member, self._topic) for member in self._members]

        @cache
        def values() -> list[Any]:
            return [self._value_in(ticket, name) for ticket in tickets]

        self._tickets += tickets
        self._started.append(values)
        return values

    def _work(self, outputs: Tensors, results: Later[Tensors]) -> _Work:
        exchanges = self._started
        tickets = self._tickets
        self._started = []
        self._tickets = []

        def checked_results() -> Tensors:
            # A rank without outputs must take its messages and compare the calls too.
            for exchange in exchanges:
                exchange()
            return results()

        work = _Work(self, outputs, checked_results, lambda: self._senders_of_missing(tickets))
        work.earlier = [earlier for earlier in self._unfinished if not earlier.is_completed()]
        self._unfinished = [*work.earlier, work]
        return self._advancing(work)

    def _senders_of_missing(self, tickets: Sequence[Ticket]) -> list[int]:
        return [ticket.sender for ticket in tickets if not self._messages.has_arrived(ticket)]

    # -- calls between two ranks -----------------------------------------------------------------------------------

    @uncompiled
    def send(self, inputs: Tensors, to: int, tag: int) -> _Work:
        tensors.count_gathered(self._coordinator, inputs[0])
        self._messages.send(self._members[to], f"{self._topic} {tag}", codec.encode(self._packed(inputs[0])))
        return _Work(self, [], list, list)

    @uncompiled
    def recv(self, outputs: Tensors, source: int, tag: int) -> _Work:
        ticket = self._messages.claim(self._members[source], f"{self._topic} {tag}")
        work = _Work(
            self, outputs, lambda: [self._tensor_of(ticket)], lambda: self._senders_of_missing([ticket])
        )
        return self._advancing(work)

    @uncompiled
    def recv_anysource(self, outputs: Tensors, tag: int) -> _Work:
        tickets: list[Ticket] = []

        def missing_ranks() -> Collection[int]:
            if not tickets and (
                ticket := self._messages.claim_arrived(self._members, f"{self._topic} {tag}")
            ):
                tickets.append(ticket)
                work.sender = self._members.index(ticket.sender)
            # This rank stands for any, so that the end of one possible sender is no error.
            return [] if tickets else [self._members[self._rank]]

        work = _Work(self, outputs, lambda: [self._tensor_of(tickets[0])], missing_ranks)
        return work

    def _tensor_of(self, ticket: Ticket) -> torch.Tensor:
        return codec.unpack_tensor(codec.decode(self._messages.take(ticket)))


class WorldGroup(ProcessGroupOverMPI):
    """The default group, which also makes all others. It keeps `store` alive, which torch holds only in C++."""

    def __init__(
        self, coordinator: Coordinator, messages: PeerMessages, timeout: timedelta, store: dist.Store
    ) -> None:
        super().__init__(coordinator)
        self._store = store
        self.messages = messages
        self._pairs = Subgroup(coordinator, messages, range(self._size), "world", timeout)

    def set_timeout(self, timeout: timedelta) -> None:
        self._pairs.set_timeout(timeout)

    def send(self, *arguments: Any) -> Any:
        return self._pairs.send(*arguments)

    def recv(self, *arguments: Any) -> Any:
        return self._pairs.recv(*arguments)

    def recv_anysource(self, *arguments: Any) -> Any:
        return self._pairs.recv_anysource(*arguments)

    def _gather_parts(self, name: str, tensor: torch.Tensor, num_bytes: int) -> Later[list[torch.Tensor]]:
        if num_bytes < _RING_BYTES or self._size <= 2:
            return self._gather(name, tensor)
        self._coordinator.barrier(f"{name} of {num_bytes} bytes")  # Only the coordinator compares all calls.
        return self._pairs._gather_parts(name, tensor, num_bytes)

    def _reduce_part(self, name: str, parts: Tensors, operation: str) -> Later[torch.Tensor]:
        if (num_bytes := sum(part.nbytes for part in parts)) < _RING_BYTES:
            return super()._reduce_part(name, parts, operation)
        self._coordinator.barrier(f"{name} of {num_bytes} bytes")
        return self._pairs._reduce_part(name, parts, operation)

    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        self._pairs.monitored_barrier(timeout)

    def new_group(self, ranks: Sequence[int], **keywords: Any) -> Subgroup | None:
        if self._rank not in ranks:
            return None
        time_limits.allow_waits_of(keywords["timeout"], self._coordinator)
        topic = f"group {keywords['group_name']} of {','.join(map(str, ranks))[:200]}"
        return Subgroup(self._coordinator, self.messages, list(ranks), topic, keywords["timeout"])


def _share_memory(first: torch.Tensor, second: torch.Tensor) -> bool:
    if first.is_sparse or second.is_sparse:
        return first is second
    return first.untyped_storage().data_ptr() == second.untyped_storage().data_ptr()
