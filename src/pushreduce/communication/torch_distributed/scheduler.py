"""Matches operations by name, although gloo and NCCL match them by order.

Every rank tells rank 0 when it posts an operation. Once all have, rank 0 gives the operation a place in the order, and
each rank runs it in a background thread. Small averages that become ready while others are being sent are fused, as in
Horovod. No collective call ever waits for a slow rank, so none blocks the others or keeps a GPU busy.

Tensors on a GPU have a queue of their own, the slow one, because control counters must not wait for a GPU. The
dictionaries here that have a bool as their key hold its entry at True.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

from pushreduce.communication.interface.averages import SEGMENT_BYTES
from pushreduce.communication.interface.errors import CoordinationError
from pushreduce.communication.runtime.devices import nccl
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.torch_distributed import links
from pushreduce.communication.torch_distributed.encryption_cost import EncryptionCost
from pushreduce.communication.torch_distributed.host_sums import HostSums
from pushreduce.communication.torch_distributed.operations import Operation, Runner
from pushreduce.communication.torch_distributed.ranks import Ranks

_BATCHES_AHEAD = 2
"""The largest number of unfinished batches of one kind.

With a second batch queued, the link is not idle while the next order travels from rank 0.
"""


class Scheduler:
    """One rank's queues of operations. The constructor is collective, and `shutdown.shut_down` ends it.

    Args:
        machines: a value for each rank that is equal for the ranks of one host.
        host_sums: the sums within this rank's host for each of the two queues, if there are any.
    """

    def __init__(self, ranks: Ranks, machines: Sequence[str], host_sums: Sequence[HostSums | None]) -> None:
        self._ranks = ranks.Dup()
        self._posted: dict[str, Operation] = {}
        self._batches: dict[bool, queue.SimpleQueue[list[Operation] | None]] = {
            is_slow: queue.SimpleQueue() for is_slow in (False, True)
        }
        self._may_use_nccl = True
        self._idle_since = dict.fromkeys(self._batches, -math.inf)
        self._order = _Order(self._ranks) if ranks.rank == 0 else None
        self._ranks.listen(self._handle_message)
        is_encrypted = len(set(machines)) > 1 and ranks.torch_groups is None
        self.encryption = EncryptionCost() if is_encrypted and ranks.rank == 0 else None
        self._runners = {
            is_slow: Runner(ranks.new_gloo_group(), ranks.nccl_group_maker(), host)
            for is_slow, host in zip(self._batches, host_sums, strict=True)
        }
        self._threads = [
            threading.Thread(target=self._run, args=(is_slow,), name="averages", daemon=True)
            for is_slow in self._batches
        ]
        for thread in self._threads:
            thread.start()
        shutdown.before_shut_down(self._close)

    def post(self, operation: Operation) -> None:
        """Queues an operation whose name is not in flight. It does not block."""
        source = operation.source
        form = f"{operation.form or operation.kind} of {str(source.dtype).removeprefix('torch.')}"
        form += " on a GPU" if operation.is_on_gpu else ""
        would_use_nccl = operation.is_on_gpu and self._may_use_nccl
        if would_use_nccl and (nccl.is_left_to_script or nccl.sizes_of_scripts_groups()):
            self._ranks.isend(["script has NCCL"], 0)
        self._posted[operation.name] = operation
        self._ranks.isend(
            ["posted", operation.name, form, source.numel(), source.nbytes, operation.is_on_gpu], 0
        )

    def seconds_unanswered(self, operation: Operation) -> float:
        """Returns how long `operation` has waited for other ranks to post it, rather than for earlier transfers."""
        if operation.is_scheduled:
            return 0.0
        since = max(operation.posted_at, self._idle_since[operation.is_on_gpu])
        return max(0.0, time.perf_counter() - since)

    def _handle_message(self, source: int, message: list[Any]) -> None:
        match message:
            case ["posted", name, form, num_elements, num_bytes, is_slow]:
                assert self._order is not None
                self._order.add(source, name, form, num_elements, num_bytes, is_slow)
            case ["script has NCCL"]:
                assert self._order is not None
                self._order.leave_nccl()
            case ["leave NCCL"]:
                if self._may_use_nccl and self._ranks.rank == 0:
                    nccl.announce_fallback("gloo", nccl.USED_BY_SCRIPT)
                self._may_use_nccl = False
            case ["run", names, is_slow]:
                batch = [self._posted.pop(name) for name in names]
                for operation in batch:
                    operation.is_scheduled = True
                    operation.may_use_nccl = self._may_use_nccl
                self._batches[is_slow].put(batch)
            case ["refuse", name, reason]:
                refused = self._posted.pop(name)
                refused.failure = CoordinationError(reason)
                _mark_done([refused])
            case ["close"]:
                for batches in self._batches.values():
                    batches.put(None)

    def _run(self, is_slow: bool) -> None:
        while (batch := self._batches[is_slow].get()) is not None:
            self._idle_since[is_slow] = math.inf
            with nullcontext() if self.encryption is None else self.encryption.timing(batch[0]):
                self._runners[is_slow].run(batch)
            self._idle_since[is_slow] = time.perf_counter()
            _mark_done(batch)
            del batch  # It would keep the tensors alive until the next one arrives.
            links.notify()
            if self._order is not None:
                self._order.batch_done(is_slow)

    def _close(self) -> None:
        """Completes the operations that have a place in the order, and drops the others."""
        if self._order is not None:
            self._order.close()
        for thread in self._threads:
            thread.join()
        self._ranks.barrier()
        for runner in self._runners.values():
            runner.close()


def _mark_done(batch: list[Operation]) -> None:
    for operation in batch:
        operation.ended.set_result(None)


class _Order:
    """Rank 0's record of the posted operations. It is thread-safe."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._lock = threading.Lock()
        self._partly_posted: dict[str, dict[int, tuple[str, int]]] = {}
        self._ready: dict[bool, list[tuple[str, str, int]]] = {False: [], True: []}  # name, form and bytes
        self._num_batches = {False: 0, True: 0}
        self._is_closed = False

    def add(self, rank: int, name: str, form: str, num_elements: int, num_bytes: int, is_slow: bool) -> None:
        """Records that `rank` has posted an operation."""
        with self._lock:
            by_rank = self._partly_posted.setdefault(name, {})
            by_rank[rank] = form, num_elements
            if len(by_rank) < self._ranks.size:
                return
            del self._partly_posted[name]
            if other := next((peer for peer in sorted(by_rank) if by_rank[peer] != by_rank[0]), None):
                found = "; ".join(
                    "rank {}: {}, {} elements".format(peer, *by_rank[peer]) for peer in (0, other)
                )
                remedy = "use the same model, dtype and kind of device on all ranks"
                self._tell_all(["refuse", name, f"the ranks differ in '{name}' ({found}): {remedy}"])
                return
            self._ready[is_slow].append((name, form, num_bytes))
            self._schedule(is_slow)

    def batch_done(self, is_slow: bool) -> None:
        """Records that rank 0 has completed a batch."""
        with self._lock:
            self._num_batches[is_slow] -= 1
            self._schedule(is_slow)

    def leave_nccl(self) -> None:
        """Makes all ranks change to gloo at the same place in the order."""
        with self._lock:
            self._tell_all(["leave NCCL"])

    def close(self) -> None:
        """Ends the order on all ranks."""
        with self._lock:
            self._is_closed = True
            self._tell_all(["close"])

    def _schedule(self, is_slow: bool) -> None:
        while self._ready[is_slow] and self._num_batches[is_slow] < _BATCHES_AHEAD and not self._is_closed:
            (name, form, num_bytes), *later = self._ready[is_slow]
            names = [name]
            self._ready[is_slow] = []
            for request in later:
                its_name, its_form, its_bytes = request
                if (
                    not form.startswith("broadcast")
                    and its_form == form
                    and num_bytes + its_bytes <= SEGMENT_BYTES
                ):
                    names.append(its_name)
                    num_bytes += its_bytes
                else:
                    self._ready[is_slow].append(request)
            self._num_batches[is_slow] += 1
            self._tell_all(["run", names, is_slow])

    def _tell_all(self, message: list[Any]) -> None:
        for to in reversed(range(self._ranks.size)):
            self._ranks.isend(message, to)
