"""Gives all ranks of a script the same valid model inside `consensus()`, and their own models back afterwards."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from pushreduce import torch_private
from pushreduce.communication.interface.broadcast import broadcast_tensors
from pushreduce.engine.collectives.coordinator import without_autograd

if TYPE_CHECKING:
    from pushreduce.engine.guards.worker import GuardedWorker


@contextmanager
def visit(worker: GuardedWorker) -> Iterator[None]:
    """Replaces the model of a drained worker with the consensus model. It is collective."""
    algorithm, flat = worker.algorithm, worker.algorithm.parameters
    own_model = ExitStack()
    with without_autograd():
        if algorithm.replicas_are_identical:
            _make_replicas_equal(worker)
        _enter_with_equal_buffers(worker, own_model)
        worker.held.put_back()
        checksum = None if algorithm.replicas_are_identical else flat.checksum()
        versions = _versions(worker)
    worker.is_in_consensus = True
    start = algorithm.communicator.clock.now()
    try:
        yield
    finally:
        worker.is_in_consensus = False
        worker.consensus_seconds += algorithm.communicator.clock.now() - start
        with without_autograd():
            if not worker.is_closed:
                flat.reclaim()
            # Identical replicas keep their parameters anyway, but a loaded model's buffers must stay, too.
            is_written = _versions(worker) != versions if checksum is None else flat.checksum() != checksum
            tensors = [*flat.buffers, *algorithm.model.buffers()] if is_written else []
            written = [tensor.clone() for tensor in tensors]
            own_model.close()
            worker.held.put_back()
            for tensor, value in zip(tensors, written, strict=True):
                tensor.copy_(value)
        if is_written and checksum is not None and not worker.has_loaded_state:
            warnings.warn(
                "parameters were changed inside consensus(), so training continues from them, as it would under "
                "DDP: if they were meant only for an evaluation, restore them before the block ends",
                stacklevel=1,
            )


def _make_replicas_equal(worker: GuardedWorker) -> None:
    algorithm = worker.algorithm
    flat, communicator = algorithm.parameters, algorithm.communicator
    if worker.drift is not None and len(set(communicator.allgather(flat.checksum()))) > 1:
        worker.drift.check_now()
        payload = flat.new_payload()
        flat.copy_to(payload)
        flat.copy_from(communicator.average(payload, f"replicas.{algorithm.number}", out=payload))
        worker.drift.check_now()


def _enter_with_equal_buffers(worker: GuardedWorker, stack: ExitStack) -> None:
    """Enters the consensus with equal buffers on all ranks.

    The algorithm pools the floating-point buffers, and the others come from rank 0. All-reduce SGD takes all from
    rank 0.
    """
    algorithm = worker.algorithm
    saved = algorithm.model.state_dict().keys()
    of_rank_0 = [
        buffer
        for name, buffer in algorithm.model.named_buffers()
        if name in saved and (worker.early_average is not None or not buffer.is_floating_point())
    ]
    own = [buffer.clone() for buffer in of_rank_0]
    stack.enter_context(algorithm.consensus_after_finish())
    for buffer, value in zip(of_rank_0, own, strict=True):
        buffer.data.copy_(value)
    broadcast_tensors(algorithm.communicator, of_rank_0, "consensus.rank_0")


def _versions(worker: GuardedWorker) -> int:
    return sum(torch_private.version_of(parameter) for parameter in worker.parameters)
