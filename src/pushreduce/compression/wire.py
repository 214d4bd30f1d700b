"""The wire format of a PushSum message, which holds a share of the numerator and its canary [num_elements + 1].

This module compresses the values and checks them at both ends. The canary is the last element. It is scaled like a
parameter, so the values themselves show which PushSum weight they carry.

A mailbox is in host memory, so `StagedMailbox` copies a GPU's messages to and from it in a thread.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray

from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.flat import in_cpu_pieces
from pushreduce.communication.interface.host_copy import HostCopy, LateReads
from pushreduce.communication.interface.mailbox import Apply, Bytes, Mailbox, Message

HALF_TYPES = {"bfloat16": torch.bfloat16, "float16": torch.float16}
_CANARY_TOLERANCES = {torch.float64: 1e-9, torch.float32: 1e-3, torch.bfloat16: 0.1, torch.float16: 0.05}
"""Relative tolerances. Rounding errors accumulate between two drains, but a lost message removes a third or a half."""


class Wire:
    """Encodes and decodes payloads, which are in CPU memory. `StagedMailbox` moves a GPU's payloads.

    Args:
        name: "full" (the payload's own precision), "bfloat16" or "float16".
        numerator: an example of the tensors to encode: [num_elements + 1], float32 or float64.
    """

    def __init__(self, name: str, numerator: torch.Tensor) -> None:
        self.dtype = HALF_TYPES.get(name, numerator.dtype)
        self._device = numerator.device
        self.num_bytes_per_element = self.dtype.itemsize
        self._at_least_float32 = torch.promote_types(self.dtype, torch.float32)

    def encode(self, x: torch.Tensor, share: float, memory: NDArray[np.uint8]) -> torch.Tensor:
        """Writes `share * x` into `memory`, and returns the values that a receiver will read, on x's device.

        Raises:
            FloatingPointError: if the values do not fit float16.
        """
        if self._device.type != "cpu":
            sent = self.compressed(x, share)
            self.write(sent, memory)
            return sent
        sent = torch.mul(x, share, out=self.view(memory))
        self._check_fits(sent)
        return sent

    def move_shares(
        self, x: torch.Tensor, share: float, num_receivers: float, memory: NDArray[np.uint8]
    ) -> None:
        """Runs `encode`, and subtracts from `x` what all receivers will read. It raises the errors of `encode`."""
        for piece, place in in_cpu_pieces(x, self.view(memory)):
            piece.sub_(self.encode(piece, share, place.view(torch.uint8).numpy()), alpha=num_receivers)

    def compressed(self, x: torch.Tensor, share: float) -> torch.Tensor:
        """Returns the values that `encode` would write, on x's device."""
        return (x * share).to(self.dtype)

    def write(self, sent: torch.Tensor, memory: NDArray[np.uint8]) -> None:
        """Copies the result of `compressed` into `memory`. It raises the errors of `encode`."""
        self._check_fits(self.view(memory).copy_(sent))

    def view(self, memory: NDArray[np.uint8]) -> torch.Tensor:
        """Returns the payload in `memory`, without copying or checking it."""
        return torch.from_numpy(memory).view(self.dtype)

    def _check_fits(self, payload: torch.Tensor) -> None:
        if self.dtype == torch.float16 and not bool(payload.isfinite().all()):
            raise FloatingPointError("weights do not fit float16: choose bfloat16, which has a larger range")

    def decode(self, memory: NDArray[np.uint8], weight: float, where: str) -> torch.Tensor:
        """Returns the payload on x's device, after checking it. On the CPU, the result is a view of `memory`.

        Raises:
            FloatingPointError: if the payload contains NaN or infinity.
            RuntimeError: if the canary contradicts `weight`.
        """
        payload = self.view(memory)
        self.check_total(float(self.total(payload)), where)
        self.check_canary(float(payload[-1]), weight, where)
        return payload.to(self._device)

    def total(self, payload: torch.Tensor) -> torch.Tensor:
        """Returns a scalar that is finite if the whole payload is."""
        sums = [piece.sum(dtype=self._at_least_float32) for (piece,) in in_cpu_pieces(payload)]
        return sums[0] if len(sums) == 1 else torch.stack(sums).sum()

    def check_total(self, total: float, where: str) -> None:
        """Raises FloatingPointError if the result of `total` is not finite."""
        if not math.isfinite(total):
            raise FloatingPointError(f"the weights {where} are not finite")

    def check_canary(self, canary: float, weight: float, where: str) -> None:
        """Raises RuntimeError if the canary does not match the weight that came with the values."""
        if abs(canary - weight) > _CANARY_TOLERANCES[self.dtype] * weight:
            raise RuntimeError(
                f"{where} the values carry a weight of {canary}, not {weight}: a message was torn, lost or applied "
                "twice"
            )


def thread_for(communicator: Communicator, device: torch.device) -> Executor | None:
    """Returns the thread that sends, or None for a simulated rank, which cannot run on a second thread."""
    if not communicator.can_wait_in_backward:
        return None
    return ThreadPoolExecutor(1, "pushreduce-send", initializer=torch.cuda.set_device, initargs=(device,))


class StagedMailbox:
    """Moves messages between a GPU and the mailbox, which is in CPU memory, without waiting for the GPU.

    It wraps a `Mailbox`, whose methods of the same names it calls under a lock that it shares with its thread.

    Both directions copy through pinned memory on side streams, so the GPU keeps computing. A message can leave only
    when the GPU has computed it, and by then the training thread may be anywhere in the user's script. A background
    thread therefore waits for the copy and sends it.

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
        self._mailbox = mailbox
        self._wire = wire
        self._device = device
        self._late_reads = late_reads
        # With a single stream, an incoming message would queue behind an outgoing one that is still being computed.
        self._outgoing_stream = torch.cuda.Stream(device)
        self._incoming_stream = torch.cuda.Stream(device)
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
        sending = self._sending
        self._sending = None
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
        """Returns a message's checked payload on the GPU. It is ready for the kernels that are queued from now on."""
        payload = self._wire.view(message.payload)
        self._wire.check_canary(float(payload[-1]), message.weight, where)
        # The slot is free again on return. Torch reuses the pinned memory once the copy to the GPU has ended.
        pinned = pinned_memory.copy_of(payload)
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
