"""This process's place among the ranks, for scripts that use one communicator: all ranks, over Horovod and MPI."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeVar

import torch

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.mpi import connection
from pushreduce.communication.mpi.health import shutdown
from pushreduce.integrations import trainers
from pushreduce.integrations.collectives import tensors
from pushreduce.integrations.collectives.coordinator import coordinator_of
from pushreduce.integrations.worker import ddp

if TYPE_CHECKING:
    N = TypeVar("N", float, torch.Tensor)

_communicator: Communicator | None = None
_worker = "process"


class Drains(Protocol):
    """Something other than a `DistributedOptimizer` that may have messages in flight."""

    communicator: Communicator

    def drain(self) -> None:
        """Waits until nothing is in flight. Collective."""


_in_use: list[Drains] = []


def init(*, worker: Literal["process", "host"] = "process", process_group: bool = True) -> None:
    """Starts MPI and Horovod. Collective; a second call does nothing. Afterwards an uncaught exception ends all ranks.

    Args:
        worker: "host" where hosts are to be an algorithm's workers (`DistributedOptimizer(..., worker="host")`).
        process_group: also start torch.distributed's default process group, and set RANK, WORLD_SIZE and
            LOCAL_RANK as torchrun does, so that trainers and libraries see all ranks.

    Raises:
        ValueError: started already with another `worker`.
        SystemExit: the ranks cannot be started; on all, with one line and exit code 2.
    """
    global _communicator, _worker
    if _communicator is None:
        _communicator, _worker = connection.connect(worker=worker), worker
        shutdown.install_exception_hook(usage_errors_in_one_line=True)
        coordinator = coordinator_of(_communicator)
        if process_group and torch.distributed.is_available():
            from pushreduce.integrations.collectives.process_group import start

            start(coordinator)
        ddp.watch_wrappers()
        trainers.load_support()
    elif worker != _worker:
        raise ValueError(f"init() was called with worker={_worker!r} before: call it once, with {worker!r}")


def own_communicator() -> Communicator:
    """The communicator of all ranks.

    Raises:
        RuntimeError: before `init()`.
    """
    if _communicator is None:
        raise RuntimeError("the ranks have not been started: call pushreduce.init() first")
    return _communicator


def rank() -> int:
    """This process's number, from 0. RuntimeError before `init()`, as below."""
    return own_communicator().rank


def size() -> int:
    """Number of ranks."""
    return own_communicator().size


def local_rank() -> int:
    """This process's number among those of its host, from 0: the device to take."""
    return own_communicator().local_rank


def local_size() -> int:
    """Number of ranks on this host."""
    return own_communicator().local_size


def mean(value: N, *, communicator: Communicator | None = None) -> N:
    """The mean of `value` over ranks, the same on all. Collective: all ranks call it equally often, in one order.

    It may be called at any point of a step, and does not affect training. Only if the ranks have taken different
    numbers of steps does it drain their algorithms first, as `finish()` does.

    Args:
        value: a number, or a tensor of one shape on all ranks; integers become float64.
        communicator: among whom; None: all ranks.

    Returns:
        A float for a number; for a tensor one of its shape and device, without a gradient.
    """
    coordinator = coordinator_of(communicator or own_communicator())
    _drain_others(coordinator.communicator)
    if not isinstance(value, torch.Tensor):
        return tensors.reduce(
            coordinator, "mean()", torch.tensor(float(value), dtype=torch.float64), "mean"
        ).item()
    return tensors.reduce(
        coordinator, "mean()", value if value.is_floating_point() else value.double(), "mean"
    )


def drain_all(communicator: Communicator) -> None:
    """`finish()` of all distributed optimizers on `communicator`, except those inside `consensus()`. Collective."""
    coordinator = coordinator_of(communicator)
    numbers = [number for number, member in coordinator.members.items() if not member.is_in_consensus]
    coordinator.meet("finish()", drains=numbers)
    _drain_others(communicator)


def use(user: Drains) -> None:
    """From now on `mean` and `drain_all` drain `user` first. All ranks call it in the same order."""
    _in_use.append(user)


def release(user: Any) -> None:
    """Undoes `use`. A second call does nothing."""
    _in_use[:] = [each for each in _in_use if each is not user]


def _drain_others(communicator: Communicator) -> None:
    for each in _in_use:
        if each.communicator is communicator:
            each.drain()
