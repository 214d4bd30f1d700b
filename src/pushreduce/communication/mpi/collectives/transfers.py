"""Operations that take several steps, and the staging of CUDA tensors for a Horovod without NCCL.

A transfer is a generator. It yields a function that tells whether the event that it waits for has happened, and a
helper thread resumes it then. The calling thread therefore waits neither for the device nor for the network.

A staged tensor is copied to pinned host memory, sent from there, and copied back. Each segment is a transfer of its
own, so the copies overlap with the network. PyTorch keeps freed pinned buffers and hands them out again, so only the
first round of a size allocates any.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from functools import cache

import horovod.torch as hvd
import torch
from horovod.common.exceptions import HorovodInternalError

from pushreduce.communication.interface import pinned_memory
from pushreduce.communication.mpi.helper_thread import HelperThread
from pushreduce.communication.runtime.devices import nccl
from pushreduce.communication.runtime.devices.gpus import SideStream
from pushreduce.communication.runtime.health import shutdown

Steps = Iterator[Callable[[], bool]]


class Transfer:
    """The progress of one generator of steps."""

    def __init__(self, steps: Steps, device: torch.device) -> None:
        self._steps = steps
        self._device = device
        self._is_ready: Callable[[], bool] = lambda: True
        self.is_done = False
        self.error: HorovodInternalError | None = None
        """The error that ended it. The main thread raises it when it asks for the result."""

    def advance(self) -> bool:
        """Runs the steps that are ready, and returns whether there were any."""
        has_advanced = False
        # A new thread starts with GPU 0 as its current device, and would create a context there.
        with torch.cuda.device(self._device) if self._device.type == "cuda" else nullcontext():
            while not self.is_done and self._is_ready():
                has_advanced = True
                try:
                    # Only this mode may write to tensors that were created in it.
                    with torch.inference_mode():
                        self._is_ready = next(self._steps)
                except StopIteration:
                    self.is_done = True
                except HorovodInternalError as error:
                    self.error = error
                    self.is_done = True
        return has_advanced


class Transfers:
    """The transfers of one communicator. Its thread starts with the first of them.

    Args:
        ranks_without_nccl: the ranks whose Horovod cannot send CUDA tensors. If there are any, all ranks stage, because
            Horovod refuses an operation whose tensor is on a GPU on only some ranks.
        poll: is called in the thread before each look at the transfers, and returns whether anything has happened.
        nccl_problem: returns another reason to stage with its remedy, or "". It must be the same on all ranks.
    """

    def __init__(
        self, ranks_without_nccl: Sequence[int], poll: Callable[[], bool], nccl_problem: Callable[[], str]
    ) -> None:
        self._ranks_without_nccl = tuple(ranks_without_nccl)
        self._poll = poll
        self._nccl_problem = nccl_problem
        self._in_flight: list[Transfer] = []  # The main thread appends, and the helper thread removes.
        self._helper: HelperThread | None = None
        self._streams: dict[tuple[torch.device, str], SideStream] = {}

    def stages(self, tensor: torch.Tensor) -> bool:
        """Returns whether `tensor` has to go through host memory."""
        return tensor.is_cuda and bool(self._ranks_without_nccl or self._nccl_problem())

    def start_staged(
        self,
        operation: Callable[[torch.Tensor, torch.Tensor], int],
        source: torch.Tensor,
        result: torch.Tensor,
    ) -> Transfer:
        """Starts `operation` on a copy in host memory of `source`, as the current stream's work leaves that.

        After the transfer `result` is complete, and any stream may read it. Both tensors must be contiguous.

        Args:
            operation: starts a Horovod operation, and returns its handle. It gets the copy as input and output.
        """
        if self._ranks_without_nccl:
            _announce_staging(self._ranks_without_nccl[0])
        elif hvd.rank() == 0 and (problem := self._nccl_problem()):
            nccl.announce_fallback("host memory", problem)
        on_host = pinned_memory.empty(source.shape, source.dtype)
        departures = self._stream(source.device, "departures")
        with departures.after_queued_work():
            on_host.copy_(source.detach(), non_blocking=True)
        has_left = departures.mark()
        arrivals = self._stream(result.device, "arrivals")  # It never waits for the computation.

        def steps(source: torch.Tensor) -> Steps:
            yield has_left
            del source  # Its memory had to stay allocated until now.
            handle = operation(on_host, on_host)
            yield lambda: hvd.poll(handle)
            hvd.synchronize(handle)
            with arrivals.at_once():
                # Like Horovod's writes, this bypasses autograd.
                result.data.copy_(on_host, non_blocking=True)
            yield arrivals.mark()

        return self.start(steps(source), result.device)

    def helper(self) -> HelperThread:
        """Returns the helper thread. Its first use starts it, and must not be in a background thread."""
        if self._helper is None:
            self._helper = HelperThread("transfers", self._advance, lambda: not self._in_flight)
            self._helper.start()
            shutdown.before_shut_down(self._helper.close)
        return self._helper

    def start(self, steps: Steps, device: torch.device) -> Transfer:
        """Hands `steps` to the helper thread."""
        transfer = Transfer(steps, device)
        self._in_flight.append(transfer)
        self.helper().wake()
        return transfer

    def are_done(self, transfers: Sequence[Transfer]) -> bool:
        """Returns whether all have completed or failed. It raises RuntimeError if the helper thread has failed."""
        if self._helper is not None and self._helper.failure is not None:
            raise RuntimeError(
                "the thread that copies and sends messages has failed"
            ) from self._helper.failure
        return all(transfer.is_done for transfer in transfers)

    def _advance(self) -> bool:
        has_news = self._poll()
        advanced = [transfer for transfer in list(self._in_flight) if transfer.advance()]
        for transfer in advanced:
            if transfer.is_done:
                self._in_flight.remove(transfer)
        return has_news or bool(advanced)

    def _stream(self, device: torch.device, purpose: str) -> SideStream:
        if (device, purpose) not in self._streams:
            self._streams[device, purpose] = SideStream(device)
        return self._streams[device, purpose]


def raise_first_error(transfers: Sequence[Transfer]) -> None:
    """Raises the HorovodInternalError of the first transfer that has failed, if there is one."""
    for transfer in transfers:
        if transfer.error is not None:
            raise transfer.error


@cache
def _announce_staging(rank_without_nccl: int) -> None:
    if hvd.rank() == 0:
        shutdown.say(
            f"note: Horovod has no NCCL on rank {rank_without_nccl}, so GPU tensors are sent through host memory: to "
            "send them directly, run `pushreduce install-horovod --gpu --replace` on every host"
        )
