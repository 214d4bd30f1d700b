"""Compressed averages on the MPI backend. The arithmetic is in `interface/compressed_average.py`.

A helper thread encodes, sends and decodes the chunks while the main thread computes. On a GPU it uses a side stream,
because the default stream already holds the next step. The messages are in host memory, and go from rank to rank
directly.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future
from itertools import chain

import torch

from pushreduce.communication.interface import chunk_batches
from pushreduce.communication.interface.compressed_average import Chunk, CompressedAverage
from pushreduce.communication.interface.errors import CorruptMessageError
from pushreduce.communication.interface.stages import Stage
from pushreduce.communication.mpi.channels import MPIByteChannel
from pushreduce.communication.mpi.collectives.transfers import Steps, Transfer, Transfers
from pushreduce.communication.runtime.stage_threads import in_host_memory

_KEY_BYTES = 16


class CompressedAverages:
    """The compressed averages of one communicator.

    Args:
        transfers: the communicator's transfers, whose thread must poll `messages`.
        messages: the direct connection between its ranks.
    """

    def __init__(self, transfers: Transfers, messages: NamedMessages) -> None:
        self._transfers = transfers
        self._messages = messages

    def start(self, average: CompressedAverage) -> list[Transfer]:
        """Starts an average, and returns the transfers that make it up."""
        device = average.device
        cpu_lanes = average.lanes()
        on_gpu = torch.ones(average.size, 1, dtype=torch.uint8, device="cpu")
        transfers = []
        # A rank on a CPU has one chunk per lane in flight, so a longer batch would wait for it forever.
        if len(average.chunks()) > len(cpu_lanes):
            transfers.append(self._transfers.start(self._gather_devices(average, on_gpu), device))
        if device.type != "cuda":
            return transfers + [
                self._transfers.start(self._run_lane(average, lane), device) for lane in cpu_lanes
            ]
        is_computed = torch.cuda.current_stream(device).record_event().query
        batches: list[chunk_batches.Batch] = []

        def steps(number: int) -> Steps:
            yield lambda: all(transfer.is_done for transfer in transfers) and is_computed()
            if not batches:
                batches.extend(chunk_batches.batches(average, None if on_gpu.all() else len(cpu_lanes)))
            for batch in chunk_batches.lane(batches, number):
                yield from self._run_batch(average, batch)
            yield self._transfers.arrival_stream(device).mark()

        return transfers + [
            self._transfers.start(steps(lane), device) for lane in range(chunk_batches.NUM_LANES)
        ]

    def transfer(self, name: str, stage: Stage) -> None:
        """Sends and receives a stage of an average. It blocks, so only a background thread may call it."""
        key = f"{name} {stage.label}"
        misfits: Future[list[int]] = Future()

        def steps(staged: Stage) -> Steps:
            self._messages.send(key, staged.sends)
            yield self._messages.arrival(key, staged.receives)
            misfits.set_result(self._messages.receive(key, staged.receives))

        with in_host_memory(stage) as staged:
            self._transfers.start(steps(staged), torch.device("cpu"))
            for sender in misfits.result():
                raise CorruptMessageError(
                    f"the message '{name}' from rank {sender} has the wrong length: use the same model and compression "
                    "on all ranks"
                )

    def _gather_devices(self, average: CompressedAverage, on_gpu: torch.Tensor) -> Steps:
        own = on_gpu.new_full((1,), average.device.type == "cuda")
        yield from self._send(average, "devices", own, on_gpu)

    def _run_lane(self, average: CompressedAverage, lane: Iterator[Chunk]) -> Steps:
        for chunk in lane:
            if chunk.has_first_stage:
                chunk.encode()
                yield from self._send_parts(average, chunk)
            yield from self._send_mean(average, chunk, chunk.reduce())
            chunk.decode()

    def _run_batch(self, average: CompressedAverage, batch: chunk_batches.Batch) -> Steps:
        # Other lanes run between the steps, so no step may end inside a stream's block.
        stream = self._transfers.arrival_stream(average.device)
        if not average.wire_format.is_gathered:
            with stream.at_once():
                batch.encode()
            yield stream.mark()
            batch.write_parts()
            yield from chain(*[self._send_parts(average, chunk) for chunk in batch.chunks])
        with stream.at_once():
            batch.reduce()
        yield stream.mark()
        means = zip(batch.chunks, batch.write_means(), strict=True)
        yield from chain(*[self._send_mean(average, *mean) for mean in means])
        with stream.at_once():
            batch.decode()

    def _send_parts(self, average: CompressedAverage, chunk: Chunk) -> Steps:
        return self._send(average, f"{chunk.start}.parts", chunk.outgoing, chunk.incoming)

    def _send_mean(self, average: CompressedAverage, chunk: Chunk, message: torch.Tensor) -> Steps:
        return self._send(average, f"{chunk.start}.means", message, chunk.outgoing)

    def _send(
        self, average: CompressedAverage, stage: str, source: torch.Tensor, result: torch.Tensor
    ) -> Steps:
        """Starts an all-to-all if `source` has a row for each rank, and otherwise an all-gather."""
        name = f"{average.name}.{stage}"
        # Each rank starts with a different receiver, so that they do not all send to the same one at once.
        peers = [(average.rank + distance) % average.size for distance in range(1, average.size)]
        rows = source.expand_as(result)
        self._messages.send(name, {peer: rows[peer] for peer in peers})
        have_arrived = self._messages.arrival(name, peers)

        def steps() -> Steps:
            yield have_arrived
            for sender in self._messages.receive(name, {peer: result[peer] for peer in peers}):
                average.report(sender, "has the wrong length")

        return steps()


class NamedMessages:
    """One rank's end of exchanges of CPU tensors between all ranks, as messages that are matched by name.

    Only one thread may use it.

    Horovod runs one operation at a time and spends several round trips on each. Here any number of messages can be in
    flight, so a pipeline of chunks fills the link at any distance.
    """

    def __init__(self, channel: MPIByteChannel) -> None:
        self._channel = channel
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

    def send(self, name: str, rows: Mapping[int, torch.Tensor]) -> None:
        """Sends a copy of `rows[j]` to each rank j."""
        key = _key(name)
        for peer, row in rows.items():
            self._channel.send(peer, b"".join([key, row.numpy().data]))

    def arrival(self, name: str, senders: Collection[int]) -> Callable[[], bool]:
        """Returns a function that tells whether the messages of some ranks have all arrived."""
        key = _key(name)
        return lambda: all((peer, key) in self._arrived for peer in senders)

    def receive(self, name: str, rows: Mapping[int, torch.Tensor]) -> list[int]:
        """Copies the message of each rank j to `rows[j]`, and returns the ranks whose message does not fit."""
        key = _key(name)
        misfits = []
        for peer in rows:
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
