"""Moves the stages of averages on the MPI backend. They go from rank to rank directly, in host memory."""

from __future__ import annotations

import hashlib
import math
import time
from collections import deque
from concurrent.futures import Future

import torch

from pushreduce.communication.interface.errors import CorruptMessageError
from pushreduce.communication.interface.stages import Stage
from pushreduce.communication.mpi.channels import MPIByteChannel
from pushreduce.communication.mpi.collectives.transfers import Steps, Transfers
from pushreduce.communication.runtime.stage_threads import in_host_memory

_KEY_BYTES = 16


class NamedMessages:
    """One rank's end of exchanges of CPU tensors between all ranks, as messages that are matched by name.

    Horovod runs one operation at a time and spends several round trips on each. Here any number of messages can be in
    flight, so a pipeline of stages fills the link at any distance.
    """

    def __init__(self, channel: MPIByteChannel, rank: int) -> None:
        self._rank = rank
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

    def transfer(self, transfers: Transfers, name: str, stage: Stage) -> None:
        """Sends and receives a stage of an average. It blocks, so only a background thread may call it.

        Args:
            transfers: the transfers whose thread calls `poll`.
        """
        key = hashlib.blake2b(f"{name} {stage.label}".encode(), digest_size=_KEY_BYTES).digest()
        arrived: Future[list[bytearray]] = Future()

        def steps(staged: Stage) -> Steps:
            # Each rank starts with a different receiver, so that they do not all send to the same one at once.
            for peer in sorted(staged.sends, key=lambda peer: (peer < self._rank, peer)):
                self._channel.send(peer, b"".join([key, staged.sends[peer].view(-1).numpy().data]))
            yield lambda: all((peer, key) in self._arrived for peer in staged.receives)
            arrived.set_result([self._take(peer, key) for peer in staged.receives])

        with in_host_memory(stage) as staged:
            transfers.start(steps(staged), torch.device("cpu"))
            for (sender, tensor), message in zip(staged.receives.items(), arrived.result(), strict=True):
                if len(message) != _KEY_BYTES + tensor.nbytes:
                    raise CorruptMessageError(
                        f"the message '{name}' from rank {sender} has the wrong length: use the same model and "
                        "compression on all ranks"
                    )
                tensor.view(-1).copy_(torch.frombuffer(message, dtype=torch.uint8, offset=_KEY_BYTES))

    def _take(self, sender: int, key: bytes) -> bytearray:
        waiting = self._arrived[sender, key]
        if len(waiting) == 1:
            del self._arrived[sender, key]
        return waiting.popleft()
