"""Compressed averages on the MPI backend. The arithmetic is in `interface/compressed_average.py`.

A helper thread encodes, sends and decodes the chunks while the main thread computes. On a GPU it uses a side stream,
because the default stream already holds the next step. Messages in host memory go from rank to rank directly. With
NCCL they stay on the GPU, and Horovod carries them.
"""

from __future__ import annotations

import hashlib
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import horovod.torch as hvd
import torch
from horovod.torch.mpi_ops import _allgather_async, _alltoall_async

from pushreduce.communication.interface.compressed_average import Chunk, CompressedAverage
from pushreduce.communication.mpi.channels import MPIByteChannel
from pushreduce.communication.mpi.collectives.transfers import Steps, Transfer, Transfers, completion

_COMPLETES_EARLY = "HOROVOD_ENABLE_ASYNC_COMPLETION" in os.environ
"""Whether Horovod may report an NCCL operation as done while it runs, and make only the default stream wait for it."""

_KEY_BYTES = 16


class CompressedAverages:
    """The compressed averages of one communicator.

    Args:
        process_set: the Horovod process set of the participating ranks.
        transfers: the communicator's transfers, whose thread must poll `messages`.
        messages: the direct connection between those ranks. If it is None, Horovod carries all messages.
    """

    def __init__(
        self, process_set: hvd.ProcessSet, transfers: Transfers, messages: NamedMessages | None
    ) -> None:
        self._process_set, self._transfers, self._messages = process_set, transfers, messages

    def start(self, average: CompressedAverage) -> list[Transfer]:
        """Starts an average, and returns a transfer for each of its lanes."""
        device = average.buffer.device
        is_computed = (
            torch.cuda.current_stream(device).record_event().query if device.type == "cuda" else lambda: True
        )

        def steps(lane: Iterator[Chunk]) -> Steps:
            yield is_computed
            yield from self._run_lane(average, lane)

        return [self._transfers.start(steps(lane), device) for lane in average.lanes()]

    def _run_lane(self, average: CompressedAverage, lane: Iterator[Chunk]) -> Steps:
        # Other lanes run between the steps, so no step may end inside a stream's block.
        stream = self._transfers.arrival_stream(average.buffer.device)
        on_stream = stream.after_queued_work if _COMPLETES_EARLY else stream.at_once
        exchange = partial(self._transfers.exchange, stream=stream)
        while True:
            with stream.at_once():
                chunk = next(lane, None)  # This allocates the messages' memory.
            if chunk is None:
                break
            name = f"{average.name}.{chunk.start}"
            if chunk.has_first_stage:
                with stream.at_once():
                    chunk.encode()
                    stage = exchange(
                        partial(self._send, average, f"{name}.parts"), chunk.outgoing, chunk.incoming
                    )
                yield from stage
            with on_stream():
                stage = exchange(
                    partial(self._send, average, f"{name}.means"), chunk.reduce(), chunk.outgoing
                )
            yield from stage
            with on_stream():
                chunk.decode()
            yield stream.mark()

    def _send(
        self, average: CompressedAverage, name: str, source: torch.Tensor, result: torch.Tensor
    ) -> Steps:
        """Starts an all-to-all if `source` has a row for each rank, and otherwise an all-gather."""
        if source.is_cuda or self._messages is None:
            return completion(self._send_with_horovod(name, source, result))
        messages = self._messages
        have_arrived = messages.send(name, source.expand_as(result).unbind())

        def steps() -> Steps:
            yield have_arrived
            for sender in messages.receive(name, result):
                average.report(sender, "has the wrong length")

        return steps()

    def _send_with_horovod(self, name: str, source: torch.Tensor, result: torch.Tensor) -> int:
        # Horovod's public calls allocate their outputs on the default stream, and then wait for that stream.
        if source.dim() == 1:
            return _allgather_async(source, result.view(-1), name, self._process_set)
        counts = torch.empty(len(source), dtype=torch.int32, device="cpu")
        return _alltoall_async(source.view(-1), None, result.view(-1), counts, name, self._process_set)


class NamedMessages:
    """One rank's end of exchanges of CPU tensors between all ranks, as messages that are matched by name.

    Only one thread may use it.

    Horovod runs one operation at a time and spends several round trips on each. Here any number of messages can be in
    flight, so a pipeline of chunks fills the link at any distance.
    """

    def __init__(self, channel: MPIByteChannel, rank: int, size: int) -> None:
        self._channel = channel
        # Each rank starts with a different receiver, so that they do not all send to the same one at once.
        self._peers = [(rank + distance) % size for distance in range(1, size)]
        self._arrived: dict[tuple[int, bytes], deque[bytearray]] = {}
        self.last_arrival = -math.inf
        """The `time.perf_counter()` at which the latest message arrived."""

    def poll(self) -> bool:
        """Advances the messages in flight, and returns whether any have arrived."""
        messages = self._channel.receive_buffers()
        for sender, message in messages:
            self._arrived.setdefault((sender, bytes(message[:_KEY_BYTES])), deque()).append(message)
            self.last_arrival = time.perf_counter()
        return bool(messages)

    def send(self, name: str, rows: Sequence[torch.Tensor]) -> Callable[[], bool]:
        """Sends a copy of `rows[j]` to each other rank j. The result tells whether theirs have all arrived."""
        key = _key(name)
        for peer in self._peers:
            self._channel.send(peer, b"".join([key, rows[peer].numpy().data]))
        return lambda: all((peer, key) in self._arrived for peer in self._peers)

    def receive(self, name: str, rows: torch.Tensor) -> list[int]:
        """Copies the message of each other rank j to `rows[j]`, and returns the ranks whose message does not fit."""
        key, misfits = _key(name), []
        for peer in self._peers:
            waiting = self._arrived[peer, key]
            message = torch.frombuffer(waiting.popleft(), dtype=torch.uint8)[_KEY_BYTES:]
            if not waiting:
                del self._arrived[peer, key]
            if len(message) == len(rows[peer]):
                rows[peer].copy_(message)
            else:
                misfits.append(peer)
        return misfits


def _key(name: str) -> bytes:
    return hashlib.blake2b(name.encode(), digest_size=_KEY_BYTES).digest()
