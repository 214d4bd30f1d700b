"""Connects the ranks of a user's script, and holds their communicator."""

from __future__ import annotations

import os
import sys
import time
from functools import cache
from typing import TYPE_CHECKING, Literal

import torch

from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.encrypted.addresses import SECRET_VARIABLE
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime import connection, launch
from pushreduce.communication.runtime.accounting import Costs, account_of
from pushreduce.communication.runtime.devices import assigned_gpu
from pushreduce.communication.runtime.health import shutdown
from pushreduce.optimizer import trainers
from pushreduce.optimizer.collectives import nccl_handover, tensors
from pushreduce.optimizer.guards import ddp
from pushreduce.uncompiled import uncompiled

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh


_KEEP_THE_CALL = "call torch.distributed.init_process_group(...) before pushreduce.init() in every process"

_communicator: Communicator | None = None
_worker = "process"
_deferred_worker: Literal["process", "host"] | None = None


def init(
    *,
    worker: Literal["process", "host"] = "process",
    process_group: bool = True,
    backend: Literal["auto", "mpi", "torch"] = "auto",
) -> None:
    """Connects this process to the other ranks that its launcher has started. Without a launcher, it is the only rank.

    Call it on every rank before any other function of this package. A second call with the same `worker` does nothing.
    A script that tells `init_process_group` its rank and world size must make that call first, and gets its ranks.
    After this call, an uncaught exception on one rank ends all ranks, so that the job does not hang.

    Args:
        worker: The unit that the algorithm treats as one worker. With "process", every rank is a worker. With "host",
            the ranks of a host train one replica together. Pass the same value to `DistributedOptimizer`.
        process_group: Whether to also start the default process group of `torch.distributed`, and to set `RANK`,
            `WORLD_SIZE` and `LOCAL_RANK` as torchrun does. Trainers and libraries need this to see all ranks.
        backend: "mpi" communicates over Horovod and MPI, and "torch" over gloo and NCCL. With "auto", the environment
            variable `PUSHREDUCE_BACKEND` decides, or else the launcher: torchrun gets "torch", and mpirun gets "mpi".

    Raises:
        ValueError: If `init` was already called with a different `worker`.
        SystemExit: If the ranks cannot be started. The cause is printed in one line, and all ranks exit with code 2.
    """
    if launch.is_under_ddp():
        shutdown.install_exception_hook(usage_errors_in_one_line=True)
        raise UsageError(
            "this script has pushreduce's own lines: remove --ddp from the options of pushreduce run"
        )
    if _communicator is None:
        ranks = connect(worker=worker, backend=backend)
        if process_group and torch.distributed.is_available():
            from pushreduce.optimizer.collectives.process_group import start

            start(coordinator_of(ranks))
        trainers.load_support()
    elif worker != _worker:
        raise ValueError(
            f"init() was called with worker={_worker!r} before: call it only once, with worker={worker!r}"
        )


def connect(*, worker: Literal["process", "host"], backend: str = "auto") -> Communicator:
    """Connects the ranks as `init` does, but starts no process group and adapts no trainer."""
    global _communicator, _worker
    began_at = time.monotonic()
    _communicator = ranks = connection.connect(_find_missing_ranks(), worker=worker, backend=backend)
    _worker = worker
    coordinator_of(ranks).stopwatch.add("set_up", time.monotonic() - began_at)
    # A script that has the secret of a job will probably join it.
    if ranks.size == 1 and SECRET_VARIABLE not in os.environ and not launch.has_agent():
        shutdown.say(
            "note: pushreduce has found no other ranks, so this process trains alone: for several ranks, use "
            f"torchrun or mpirun, or {_KEEP_THE_CALL}"
        )
    shutdown.install_exception_hook(usage_errors_in_one_line=True)
    assigned_gpu.accept_local_rank(ranks.local_rank)
    nccl_handover.watch_groups(coordinator_of(ranks))
    ddp.watch_wrappers()
    return ranks


def _find_missing_ranks() -> str:
    """Returns an error message if the script's options ask for several ranks that nothing has connected, or ""."""
    wanted = launch.size_in_arguments(sys.argv[1:])
    if wanted > 1 and launch.this_launch().num_ranks == 1:
        return f"the script was given --world-size {wanted}, but this process would train alone: {_KEEP_THE_CALL}"
    return ""


def init_when_needed(worker: Literal["process", "host"]) -> None:
    """Makes the first use of the communicator call `init`. Until then, a trainer may still start further ranks."""
    global _deferred_worker
    if _communicator is None:
        _deferred_worker = worker
    else:
        init(worker=worker)


def is_initialised() -> bool:
    """Returns whether the ranks are connected."""
    return _communicator is not None


def own_communicator() -> Communicator:
    """Returns the communicator that connects all ranks.

    Raises:
        RuntimeError: If `init()` has not been called.
        UsageError: If the script has connected this process to others only after `init()`.
    """
    if _communicator is None and _deferred_worker is not None:
        init(worker=_deferred_worker)
    if _communicator is None:
        raise RuntimeError("the ranks have not been started: call pushreduce.init() first")
    if _communicator.size == 1 and torch.distributed.is_available() and torch.distributed.is_initialized():
        launch.check_group_size(torch.distributed.get_world_size(), 1)
    return _communicator


def rank() -> int:
    """Returns the rank of this process, from 0 to `size() - 1`. Call `init()` first."""
    return own_communicator().rank


def size() -> int:
    """Returns the number of ranks. Call `init()` first."""
    return own_communicator().size


def local_rank() -> int:
    """Returns the index of this process on its host, counted from 0. Call `init()` first.

    To choose a GPU, pass it to `torch.cuda.set_device`, and then use the device "cuda". It is no device index
    elsewhere, because `pushreduce run` shows each process only its own GPU.
    """
    return own_communicator().local_rank


def local_size() -> int:
    """Returns the number of ranks on this host. Call `init()` first."""
    return own_communicator().local_size


def host_mesh(device_type: str | None = None) -> DeviceMesh:
    """Returns the device mesh of this host's ranks, for `fully_shard(module, mesh=...)`.

    All ranks must call it, after `init(worker="host")` and after choosing their GPU. Hosts may have different numbers
    of ranks. Further calls return the same mesh.

    Args:
        device_type: "cuda" or "cpu". If it is None, "cuda" is taken if torch finds a GPU.

    Raises:
        ValueError: On all ranks, if `init` has started no process group, or if the ranks' device types differ.
    """
    return _host_mesh(device_type or ("cuda" if torch.cuda.is_available() else "cpu"))


@cache
def _host_mesh(device_type: str) -> DeviceMesh:
    from pushreduce.algorithms.worker.sharding.mesh import new_host_mesh

    coordinator_of(own_communicator()).barrier("host_mesh()")
    if not torch.distributed.is_initialized():
        raise UsageError("host_mesh() needs a default process group: remove process_group=False from init()")
    return new_host_mesh(own_communicator(), device_type)


@uncompiled
def mean[N: (float, torch.Tensor)](value: N, *, communicator: Communicator | None = None) -> N:
    """Averages a number or a tensor over all ranks, for example a loss or a metric.

    All ranks must call it equally often and in the same order. It may be called at any point of a step and does not
    affect training, with one exception: if the ranks have taken different numbers of steps, it first completes all
    communication that is in flight, as `DistributedOptimizer.finish` does.

    Args:
        value: A number, or a tensor that has the same shape on all ranks. Integers are converted to float64.
        communicator: The ranks to average over. If it is None, all ranks take part.

    Returns:
        The mean, which is identical on all ranks. It is a float if `value` is a number. Otherwise it is a tensor with
            the shape and device of `value`, without a gradient.
    """
    coordinator = coordinator_of(communicator or own_communicator())
    if not isinstance(value, torch.Tensor):
        return tensors.reduce(
            coordinator, "mean()", torch.tensor(float(value), dtype=torch.float64, device="cpu"), "mean"
        ).item()
    return tensors.reduce(
        coordinator, "mean()", value if value.is_floating_point() else value.double(), "mean"
    )


def time_and_traffic() -> Costs:
    """Returns the seconds and the bytes that this process has spent in each phase of the job. It does not communicate.

    The phases are "start_up" (from the start of the process to the first `step()`), "measurement" (of the link),
    "resume", "training", "drains" (`finish()` and the entry to `consensus()`) and "evaluation" (inside `consensus()`).
    The bytes are all that the process has sent over TCP, or in a job on several hosts, those to the other hosts.

    Returns:
        A dictionary from each phase that has occurred to its `seconds` and `bytes_sent`. It prints as a table.
    """
    return account_of(own_communicator()).costs()
