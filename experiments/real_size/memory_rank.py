"""One rank of `memory.py`. It wraps a new model for each system, takes two steps and calls `finish()`.

The model has the matrices of a Transformer, but its backward pass only produces gradients of zero, and its optimizer
has no state. So the peak resident memory consists of the weights, the gradients and what the system needs.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import accumulate
from math import prod
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import torch
from torch import nn

import pushreduce
from experiments.harness.rank_jobs import Rank
from experiments.real_size.systems import algorithm_of, period_of
from experiments.speed.benchmark.memory import reset_peak, resident_bytes

RESERVE_BYTES = 1 << 30
"""A rank ends the job if the machine has less memory than this left."""
_BLOCK_BYTES = 1 << 24
_MAP_FIXED = 0x10


def shared_zeros(num_elements: int) -> torch.Tensor:
    """Returns float32 zeros whose addresses all lead to one block of 16 MB. Only zeros may be written to them."""
    num_bytes = -(-4 * num_elements // _BLOCK_BYTES) * _BLOCK_BYTES
    zeros = torch.frombuffer(mmap.mmap(-1, num_bytes, mmap.MAP_PRIVATE), dtype=torch.float32)
    map_at = ctypes.CDLL(None, use_errno=True).mmap
    map_at.restype = ctypes.c_void_p
    map_at.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
    # The pages are mapped at once, so that they add the same amount to every reading of the resident memory.
    access, flags = mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | mmap.MAP_POPULATE | _MAP_FIXED
    # Portable builds of Python lack os.memfd_create.
    with tempfile.TemporaryFile(dir="/dev/shm") as block:
        block.truncate(_BLOCK_BYTES)
        for address in range(zeros.data_ptr(), zeros.data_ptr() + num_bytes, _BLOCK_BYTES):
            if map_at(address, _BLOCK_BYTES, access, flags, block.fileno(), 0) != address:
                raise OSError(ctypes.get_errno(), "the block of zeros could not be mapped")
    return zeros[:num_elements]


class _Term(torch.autograd.Function):
    """A term of the loss that gives one parameter the gradient `make()`."""

    @staticmethod
    def forward(context: Any, loss: torch.Tensor, _: torch.Tensor, make: Callable[[], torch.Tensor]) -> Any:
        context.make = make
        return loss.clone()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> Any:
        return gradient, context.make(), None


class Tensors:
    """The source of a model's weights and gradients.

    Args:
        num_own_copies: 2 if both are ordinary tensors, 1 if only the gradients are, and 0 if neither has memory of its
            own.
    """

    def __init__(self, shapes: list[list[int]], num_own_copies: int) -> None:
        self._shapes = shapes
        self._ends = list(accumulate(map(prod, shapes), initial=0))
        self.num_elements = self._ends[-1]
        self.num_own_copies = num_own_copies
        self._initial, self._flat, self._gradients = (
            shared_zeros(self.num_elements) if num_own_copies < needed else None for needed in (2, 2, 1)
        )

    def new_model(self) -> nn.ParameterList:
        return nn.ParameterList(self._zeros(self._initial, index) for index in range(len(self._shapes)))

    def backward(self, model: nn.ParameterList) -> None:
        loss = torch.zeros(())
        for index, parameter in enumerate(model):
            loss = _Term.apply(loss, parameter, partial(self._zeros, self._gradients, index))
        loss.backward()

    def while_wrapping(self) -> AbstractContextManager[object]:
        """Returns a context in which the flat buffer that replaces the weights' memory is also shared."""
        if self._flat is None:
            return nullcontext()
        unused, empty = [self._flat], torch.empty

        def allocate(*size: Any, **options: Any) -> torch.Tensor:
            return unused.pop() if unused and size == (self.num_elements,) else empty(*size, **options)

        return mock.patch.object(torch, "empty", allocate)

    def _zeros(self, shared: torch.Tensor | None, index: int) -> torch.Tensor:
        if shared is None:
            return torch.zeros(self._shapes[index])
        return shared[self._ends[index] : self._ends[index + 1]].view(self._shapes[index])


def train(system: str, tensors: Tensors) -> None:
    model = tensors.new_model()
    algorithm, settings = algorithm_of(system)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with tensors.while_wrapping():
        optimizer = pushreduce.DistributedOptimizer(optimizer, model, algorithm, **settings)
    for _ in range(period_of(system) - 2):
        optimizer.step()
    for _ in range(2):
        optimizer.zero_grad()
        tensors.backward(model)
        optimizer.step()
    optimizer.finish()
    optimizer.close()


def extra_copies(system: str, tensors: Tensors) -> float:
    """Returns the peak memory beyond the weights and gradients, in copies of the weights."""
    gc.collect()
    reset_peak()
    before = resident_bytes("VmRSS")
    if resident_bytes("VmHWM") > before + 0.01 * 4 * tensors.num_elements:
        raise RuntimeError(
            "this system does not let a process reset its peak memory: run it outside the container"
        )
    train(system, tensors)
    return (resident_bytes("VmHWM") - before) / (4 * tensors.num_elements) - tensors.num_own_copies


def _protect_machine() -> None:
    """Ends this rank before a system that needs more than it documents exhausts the machine's memory."""
    while psutil.virtual_memory().available > RESERVE_BYTES:
        time.sleep(0.05)
    print("error: the machine is almost out of memory", file=sys.stderr, flush=True)
    os._exit(2)


def main() -> None:
    rank = Rank()
    # If the kernel has to end a process, it picks a rank.
    Path("/proc/self/oom_score_adj").write_text("1000")
    threading.Thread(target=_protect_machine, daemon=True).start()
    pushreduce.init(process_group=False)
    for system, num_own_copies in rank.job["systems"].items():
        train(system, Tensors([[64, 64], [64]], 2))  # This loads the system's code.
        tensors = Tensors(rank.job["shapes"], num_own_copies)
        rank.report([{"system": system, "copies": max(rank.allgather(extra_copies(system, tensors)))}])


if __name__ == "__main__":
    main()
