"""Moves PushSum's messages between a GPU and the mailbox, which is in CPU memory, without waiting for the GPU.

Both directions copy through pinned memory on side streams, so the GPU keeps computing. A message can leave only when
the GPU has computed it, and by then the training thread may be anywhere in the user's script. A background thread
therefore waits for the copy and sends it.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.host_copy import HostCopy, LateReads
from pushreduce.communication.interface.mailbox import Apply, Bytes, Mailbox, Message
from pushreduce.compression.wire import Wire


def thread_for(communicator: Communicator, device: torch.device) -> Executor | None:
    """Returns the thread that sends, or None for a simulated rank, which cannot run on a second thread."""
    if not communicator.can_wait_in_backward:
        return None
    return ThreadPoolExecutor(1, "pushreduce-send", initializer=torch.cuda.set_device, initargs=(device,))


class StagedMailbox:
    """Wraps a `Mailbox`, whose methods of the same names it calls under a lock that it shares with its thread.

    Args:
        late_reads: reports a received message that is not finite, one step later.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        wire: Wire,
        communicator: Communicator,
        device: torch.device,
        late_reads: LateReads,
    ) -> None:
        self._mailbox, self._wire, self._device, self._late_reads = mailbox, wire, device, late_reads
        # With a single stream, an incoming message would queue behind an outgoing one that is still being computed.
        self._outgoing_stream, self._incoming_stream = torch.cuda.Stream(device), torch.cuda.Stream(device)
        self._thread = thread_for(communicator, device)
        if self._thread is not None:  # It may be writing to the mailbox's memory.
            mailbox.before_free = self._thread.shutdown
        self._lock = threading.RLock()
        self._sending: Future[None] | None = None

    # -- sending ---------------------------------------------------------------------------------------------------

    def send_later(
        self, round_number: int, to: Sequence[int], weight: float, sent: torch.Tensor, memory: Bytes
    ) -> None:
        """Sends `sent` once the GPU has computed it. `memory` is the result of `outgoing`."""
        copy = HostCopy(sent, self._outgoing_stream)

        def send() -> None:
            self._wire.write(copy.wait(), memory)
            with self._lock:
                self._mailbox.send(round_number, to, weight)

        if self._thread is None:
            send()
        else:
            self._sending = self._thread.submit(send)

    def flush(self) -> None:
        """Waits until the mailbox has the last message. It raises the errors of `Wire.write` and `Mailbox.send`."""
        sending, self._sending = self._sending, None
        if sending is not None:
            sending.result()

    def outgoing(self, round_number: int, to: Sequence[int]) -> Bytes:
        self.flush()
        return self._mailbox.outgoing(round_number, to)

    def is_granted(self, round_number: int, to: int) -> bool:
        self._raise_failure()
        with self._lock:
            return self._mailbox.is_granted(round_number, to)

    def skip(self, round_number: int, to: int) -> None:
        with self._lock:
            self._mailbox.skip(round_number, to)

    def _raise_failure(self) -> None:
        """Keeps this rank from waiting for others that in turn wait for a message that it has failed to send."""
        if self._has_failed():
            self.flush()

    def _has_failed(self) -> bool:
        return self._sending is not None and self._sending.done() and self._sending.exception() is not None

    # -- receiving -------------------------------------------------------------------------------------------------

    def decode(self, message: Message, where: str) -> torch.Tensor:
        """Does the same as `Wire.decode`. The result is ready for the kernels that are queued from now on."""
        payload = self._wire.view(message.payload)
        self._wire.check_canary(float(payload[-1]), message.weight, where)
        # The slot is free again on return. Torch reuses the pinned memory once the copy to the GPU has ended.
        pinned = torch.empty(len(payload), dtype=payload.dtype, pin_memory=True, device="cpu").copy_(payload)
        with torch.cuda.stream(self._incoming_stream):
            values = pinned.to(self._device, non_blocking=True)
        compute_stream = torch.cuda.current_stream(self._device)
        compute_stream.wait_stream(self._incoming_stream)
        values.record_stream(compute_stream)
        self._late_reads.add(self._wire.total(values), partial(self._wire.check_total, where=where))
        return values

    def receive(self, own_round: int, apply: Apply) -> None:
        self._raise_failure()
        with self._lock:
            self._mailbox.receive(own_round, apply)

    def has_news(self) -> bool:
        with self._lock:
            return self._has_failed() or self._mailbox.has_news()

    @property
    def num_rounds_received(self) -> int:
        return self._mailbox.num_rounds_received

    # -- set-up and teardown ---------------------------------------------------------------------------------------

    def begin_at(self, round_number: int) -> None:
        self._mailbox.begin_at(round_number)

    def free(self) -> None:
        self.flush()
        self._mailbox.free()
