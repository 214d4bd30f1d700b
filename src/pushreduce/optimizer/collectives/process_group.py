"""A default process group for torch.distributed that communicates over the job's backend.

With it, trainers, torchmetrics, `DistributedSampler` and a script's own `dist.all_reduce` work as they do under DDP.
It opens no port. Its calls go through the coordinator, so they are checked and do not disturb an algorithm. Every
operation is complete when it returns.

A script may use one of torch's own groups instead. A rank that waits inside gloo or NCCL cannot drain its algorithm, so
it would deadlock a rank that has more steps to take. Each call over all ranks therefore waits for the other ranks at
the coordinator first.
"""

from __future__ import annotations

import functools
import inspect
import os
import socket
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from pushreduce import patches, torch_private
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime import agent, backend, launch
from pushreduce.communication.runtime.devices import assigned_gpu
from pushreduce.communication.runtime.devices.nccl import HOST_GROUP
from pushreduce.optimizer.collectives import objects, tensors
from pushreduce.optimizer.collectives.group_calls import BACKEND, GroupCalls, Later, Tensors, fill
from pushreduce.uncompiled import uncompiled


class ProcessGroupOverMPI(GroupCalls):
    """A group of all ranks, whose calls go through the coordinator."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        super().__init__(coordinator.communicator.rank, coordinator.communicator.size)

    @uncompiled
    def barrier(self, opts: Any = None) -> Any:
        with tensors.timed_call(self._coordinator):
            self._coordinator.barrier("dist.barrier()")
        return torch_private.completed_work([])

    @uncompiled
    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        self._coordinator.barrier("dist.monitored_barrier()")

    def send(self, *_: Any) -> NoReturn:
        raise _not_supported("send() and recv()")

    recv = recv_anysource = send

    def new_group(self, ranks: Sequence[int], **_: Any) -> GroupCalls | None:
        if len(ranks) != self._size:
            raise _not_supported("groups of only some ranks")
        return ProcessGroupOverMPI(self._coordinator)

    def _reduce(
        self, name: str, tensor: torch.Tensor, operation: str, *, is_in_place: bool = False
    ) -> Later[torch.Tensor]:
        # A rank that saves its state when it is interrupted must not find a partial sum in it.
        may_overwrite = is_in_place and (not launch.has_agent() or agent.client().save is None)
        result = tensors.reduce(self._coordinator, name, tensor, operation, may_overwrite=may_overwrite)
        return lambda: result

    def _gather(self, name: str, tensor: torch.Tensor) -> Later[list[torch.Tensor]]:
        parts = tensors.gather(self._coordinator, name, tensor)
        return lambda: parts

    def _broadcast(self, name: str, tensor: torch.Tensor, root: int) -> Later[torch.Tensor]:
        copy = tensors.broadcast(self._coordinator, name, tensor, root)
        return lambda: copy

    def _work(self, outputs: Tensors, results: Later[Tensors]) -> Any:
        fill(outputs, results())
        return torch_private.completed_work(outputs)


def register(
    coordinator: Coordinator, new_default: Callable[[Coordinator], ProcessGroupOverMPI] = ProcessGroupOverMPI
) -> None:
    """Lets `init_process_group` start this group, or a subclass, under the name `BACKEND`."""
    dist.Backend.register_backend(BACKEND, lambda *_: new_default(coordinator), devices=["cpu", "cuda"])
    patches.install("torch.distributed:Work.wait", _wait, in_all_modules=False)
    patches.install(
        "torch.distributed:Reducer._set_forward_pass_work_handle", _keep_work, in_all_modules=False
    )
    if launch.has_agent():
        objects.replace_pickle()


def start(coordinator: Coordinator) -> None:
    """Makes this the default process group unless there is one, and sets torchrun's variables. It is collective.

    A later `init_process_group` that specifies a store, an address or `MASTER_PORT` replaces this group with torch's
    own. Any other call is taken to be left over from a DDP script, and does nothing. A `MASTER_PORT` that the torch
    backend has used does not count, because the launcher has set it. A call that asks for further ranks is refused.
    """
    is_torch_backend = backend.name() == "torch"
    launchers_port = os.environ.get("MASTER_PORT") if is_torch_backend else None
    ranks = coordinator.communicator
    variables = {
        "RANK": ranks.rank,
        "WORLD_SIZE": ranks.size,
        "LOCAL_RANK": assigned_gpu.device_index(ranks.local_rank),  # Scripts and libraries take it for that.
        "LOCAL_WORLD_SIZE": ranks.local_size,
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    os.environ.setdefault("MASTER_ADDR", ranks.allgather(socket.gethostname())[0])
    register(coordinator)
    original = dist.init_process_group

    def coordinate_torchs_own() -> None:
        coordinate_calls(
            coordinator,
            lambda group: (
                isinstance(group, ProcessGroupOverMPI) or getattr(group, "group_desc", "") == HOST_GROUP
            ),
        )

    def start_ours() -> None:
        if not dist.is_initialized():
            original(BACKEND, store=dist.HashStore(), rank=ranks.rank, world_size=ranks.size)

    def init_process_group(original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        given = inspect.signature(original).bind(*arguments, **keywords).arguments
        names_a_place = given.get("store") is not None or given.get("init_method") not in (None, "env://")
        size = given.get("world_size", -1)
        if size == -1 and not names_a_place:
            size = os.environ.get("WORLD_SIZE")
        launch.check_group_size(int(size or 1), ranks.size)
        if not names_a_place and os.environ.get("MASTER_PORT") in (None, launchers_port):
            start_ours()
            return
        if isinstance(dist.group.WORLD, ProcessGroupOverMPI):
            dist.destroy_process_group()
        original(*arguments, **keywords)
        if is_torch_backend:
            coordinate_torchs_own()

    patches.install("torch.distributed:init_process_group", init_process_group)
    if is_torch_backend and dist.is_initialized():
        coordinate_torchs_own()
    start_ours()


def _wait(original: Callable[..., Any], work: Any, timeout: timedelta = timedelta()) -> Any:
    """Drops the timeout of a wait for a complete call, because torch's handle of a future refuses any."""
    return original(work) if not timeout or work.is_completed() else original(work, timeout)


def _keep_work(original: Callable[..., None], reducer: Any, work: Any, *arguments: Any) -> None:
    """Gives DDP's `join()` a handle of torch's own. Of a subclass it would keep the part in C++, which never ends."""
    if type(work) is not dist.Work:
        work = torch_private.completed_work(work.result())
    original(reducer, work, *arguments)


def _not_supported(what: str) -> UsageError:
    remedy = 'set MASTER_PORT and call torch.distributed.init_process_group("gloo") or ("nccl")'
    if backend.name() == "torch":
        remedy = "call torch.distributed.init_process_group() before pushreduce.init()"
    return UsageError(
        f"the process group of pushreduce.init() does not support {what}: to use torch's own, {remedy}"
    )


def may_use_coordinator() -> bool:
    """Returns whether the caller's calls have one order on all ranks, unlike those of a thread such as `async_save`'s.

    On a GPU, a backward pass runs in a thread of autograd's, for which the main thread waits.
    """
    return (
        threading.current_thread() is threading.main_thread() or torch_private.current_backward_pass() != -1
    )


def coordinate_calls(coordinator: Coordinator, is_ours: Callable[[Any], bool]) -> None:
    """Wraps the collective functions of torch.distributed. `is_ours` recognises a group that coordinates itself."""

    def wait_first(name: str, group: Any, call: functools.partial[Any]) -> Any:
        if is_ours(group) or dist.get_world_size(group) <= 1 or not may_use_coordinator():
            return call()
        tensor = next(filter(torch.is_tensor, [*call.args, *call.keywords.values()]), None)
        with tensors.timed_call(coordinator, tensor):
            if coordinator.members and dist.get_world_size(group) == coordinator.communicator.size:
                coordinator.barrier(f"dist.{name}()")
            return call()

    wrap_calls(patches.COLLECTIVES, wait_first)


def parameters_of(name: str) -> list[str]:
    """Returns those of torch's own collective function. The script may have put a wrapper without any in its place."""
    return list(inspect.signature(getattr(dist.distributed_c10d, name)).parameters)


def wrap_calls(
    names: Sequence[str], wrapper: Callable[[str, Any, functools.partial[Any]], Any], layer: str = ""
) -> None:
    """Hands each call of some functions of torch.distributed to `wrapper`, with the function's name and the group."""

    def wrapped(
        name: str, position: int, original: Callable[..., Any], /, *arguments: Any, **keywords: Any
    ) -> Any:
        if torch.compiler.is_compiling() or not dist.is_initialized():
            return original(*arguments, **keywords)
        group = arguments[position] if len(arguments) > position else keywords.get("group")
        call = functools.partial(original, *arguments, **keywords)
        return wrapper(name, dist.group.WORLD if group is None else group, call)

    with patches.together():
        for name in names:
            if hasattr(dist, name):
                position = parameters_of(name).index("group")
                patches.install(
                    f"torch.distributed:{name}", functools.partial(wrapped, name, position), layer=layer
                )
