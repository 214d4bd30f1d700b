"""Gives a script under `--ddp` the gloo or NCCL group that it asks for, wherever the ranks are connected directly.

DDP then overlaps its buckets as under torchrun. The group meets in the job's store, and uses the job's network.
"""

from __future__ import annotations

import inspect
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from functools import cache, partial, partialmethod
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import patches, torch_private
from pushreduce.algorithms.base.group import group_of
from pushreduce.algorithms.worker.coordinator import Coordinator, coordinator_of
from pushreduce.communication.interface.agent_messages import Stopped
from pushreduce.communication.interface.agreement import build_on_all
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.devices import nccl
from pushreduce.communication.runtime.devices.host_memory import open_store
from pushreduce.communication.runtime.health import keepalive, script_sockets
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.communication.torch_distributed.bootstrap import INTERFACE_VARIABLE, LOOPBACK
from pushreduce.communication.torch_distributed.communicator import TorchDistributed
from pushreduce.communication.torch_distributed.groups import Groups
from pushreduce.optimizer import process
from pushreduce.optimizer.collectives import process_group, tensors
from pushreduce.overrides import overriding
from pushreduce.run.ddp import time_limits
from pushreduce.uncompiled import uncompiled

_FUNCTIONAL = f"torch.distributed.{patches.FUNCTIONAL_MODULE}"
_GATHERED_ARGUMENTS = {
    "all_gather": 1,
    "all_gather_into_tensor": 1,
    "all_gather_single": 1,
    "gather": 0,
    "send": 0,
    "isend": 0,
}
"""The position of the rank's own tensor among the arguments of each function that may pass features to other ranks."""
_SECONDS_TO_FINISH = 30.0
"""The time that an interrupted script gets to finish a checkpoint. It is as long as torchrun waits for a script."""

_stores_of_host: list[dist.Store] = []
_numbers = itertools.count()
"""Numbers the script's default groups, which must not find each other's keys in the store."""


def is_possible(backend: str | None) -> bool:
    """Returns whether all ranks can have torch's own group with the script's `backend`. It is collective."""
    ranks = process.own_communicator()
    if sys.platform != "linux" or not isinstance(ranks, TorchDistributed):
        return False
    if ranks.size > 1 and ranks.torch_groups is None:
        return False
    offers = ranks.allgather(_offer(backend, ranks.local_size))
    return bool(offers[0]) and len(set(offers)) == 1


def _offer(backend: str | None, local_size: int) -> str:
    """Returns the libraries with which this rank would serve `backend`, or "" if it cannot. All must have the same."""
    if backend in (None, dist.Backend.UNDEFINED):
        backend = "nccl" if torch.cuda.device_count() else "gloo"
    # A backend may also name one library for each device, as in "cpu:gloo,cuda:nccl".
    libraries = {entry.rpartition(":")[2] for entry in str(backend).lower().split(",")}
    if libraries == {"gloo"}:
        return "gloo"
    has_own_gpu = torch.cuda.device_count() >= local_size  # NCCL refuses ranks that share a GPU.
    if libraries <= {"gloo", "nccl"} and has_own_gpu and dist.is_nccl_available():
        return f"NCCL {nccl.version()}"
    return ""


def is_default() -> bool:
    """Returns whether the default process group is one of torch's own."""
    return dist.is_initialized() and not isinstance(dist.group.WORLD, process_group.ProcessGroupOverMPI)


def start(init_process_group: Callable[..., None], given: Mapping[str, Any]) -> None:
    """Calls torch's `init_process_group` with the script's arguments `given`, but with the job's store."""
    ranks = process.own_communicator()
    assert isinstance(ranks, TorchDistributed)
    groups = ranks.torch_groups or Groups(dist.HashStore(), ranks.rank, LOOPBACK)
    # With several interfaces, the user has asked gloo to spread its calls over them.
    if "," not in os.environ.get(INTERFACE_VARIABLE, ""):
        gloo = "torch.distributed:ProcessGroupGloo.__init__"
        patches.install(gloo, partial(_create_gloo, groups.address), in_all_modules=False)
    setter = "set_timeout" if hasattr(dist, "set_timeout") else "_set_pg_timeout"
    patches.install(f"torch.distributed.distributed_c10d:{setter}", _set_timeout)
    store = dist.PrefixStore(f"script {next(_numbers)}", groups.store)
    store.set_timeout(given.get("timeout") or dist.constants.default_pg_timeout)
    creation = "torch.distributed.distributed_c10d:_new_process_group_helper"
    patches.install(creation, partial(_create_group, groups), in_all_modules=False, layer="ddp")
    _end_waits_after_interruption()
    init_process_group(
        **{**given, "init_method": None, "store": store, "rank": ranks.rank, "world_size": ranks.size}
    )
    _watch_calls(coordinator_of(ranks))


def use_within_hosts() -> None:
    """Gives the script torch's own groups within a host, although its default group is ours. It is collective."""
    ranks = process.own_communicator()
    if not all(ranks.allgather(sys.platform == "linux")) or max(ranks.allgather(ranks.local_size)) == 1:
        return
    hosts = build_on_all(ranks, lambda: group_of(ranks).split_by_host(ranks))
    store = build_on_all(ranks, lambda: open_store(hosts.host))
    # The patch outlasts this default group, and the next one's groups would find stale addresses under their names.
    _stores_of_host.append(dist.PrefixStore(f"script {next(_numbers)}", store))
    local = {rank for rank, host in enumerate(hosts.host_of_rank) if host == hosts.host_of_rank[ranks.rank]}

    def new_group(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        given = inspect.signature(original).bind(*arguments, **keywords).arguments
        members = range(ranks.size) if given.get("ranks") is None else given["ranks"]
        is_local = ranks.rank in members and local.issuperset(map(int, members)) and len(members) < ranks.size
        if is_default() or not (is_local and _offer(given.get("backend") or dist.get_backend(), len(local))):
            return original(*arguments, **keywords)
        if timeout := given.get("timeout"):
            time_limits.allow_waits_of(timeout, coordinator_of(ranks))
        nccl.stay_on_host()
        _end_waits_after_interruption()
        create_gloo = partialmethod(_create_on_loopback, dist.ProcessGroupGloo.__init__)
        with (
            torch_private.making_own_groups(_stores_of_host[-1]),
            overriding(dist.ProcessGroupGloo, __init__=create_gloo),
        ):
            return original(*arguments, **keywords)

    patches.install("torch.distributed.distributed_c10d:_new_group_with_tag", new_group, in_all_modules=False)


def _create_on_loopback(group: Any, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
    _create_gloo(LOOPBACK, original, group, *arguments, **keywords)


@cache
def _end_waits_after_interruption() -> None:
    if has_agent():
        threading.Thread(target=_stop_after_interruption, name="interruption", daemon=True).start()


def _create_gloo(
    address: str, original: Callable[..., None], group: Any, *arguments: Any, **keywords: Any
) -> None:
    """Constructs a gloo group that listens on `address`, if torch creates it and thus gives it only a timeout.

    By itself, gloo takes the address of the host's name or the first one of an interface, which may be on another
    network. torch does not pass a script's `pg_options` on to it.
    """
    if "timeout" in keywords:
        options = torch_private.gloo_options(address, keywords.pop("timeout"))
        for name, value in keywords.items():
            setattr(options, name, value)
        keywords = {"options": options}
    original(group, *arguments, **keywords)


def _create_group(groups: Groups, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Creates one of the script's groups. The connections of a gloo group then outlast an outage, and can be ended."""
    given = inspect.signature(original).bind(*arguments, **keywords).arguments
    if dist.is_initialized():
        time_limits.allow_waits_of(given["timeout"], coordinator_of(process.own_communicator()))
    with keepalive.for_new_sockets(peers={groups.address, *groups.peers}, outlasts_outages=True) as names:
        result = original(*arguments, **keywords)
    if "nccl" not in str(dist.BackendConfig(given["backend"])):  # NCCL's watchdog would abort the process.
        script_sockets.names.update(names)
    return result


def _set_timeout(original: Callable[..., None], timeout: timedelta, *arguments: Any, **keywords: Any) -> None:
    original(timeout, *arguments, **keywords)
    time_limits.allow_waits_of(timeout, coordinator_of(process.own_communicator()))


def _stop_after_interruption() -> None:
    """Stops a script that the agent has interrupted, in case it waits inside NCCL or the store."""
    client().was_interrupted.wait()
    time.sleep(_SECONDS_TO_FINISH)
    client().end_with(Stopped(), 1)


def _watch_calls(coordinator: Coordinator) -> None:
    """Coordinates the script's collective calls with any algorithm, and counts them as pushreduce's group does."""

    def count_gather(
        position: int, name: str, original: Callable[..., Any], *arguments: Any, **keywords: Any
    ) -> Any:
        tensors.count_gathered(
            coordinator, arguments[position] if len(arguments) > position else keywords[name]
        )
        return original(*arguments, **keywords)

    def count_reduction(
        original: Callable[..., Any], tensor: torch.Tensor, *arguments: Any, **keywords: Any
    ) -> Any:
        if not torch.compiler.is_compiling():
            coordinator.num_reduced_elements += tensor.numel()
        return original(tensor, *arguments, **keywords)

    @uncompiled
    def time_buffers(
        original: Callable[..., None], group: Any, buffers: Sequence[torch.Tensor], *arguments: Any
    ) -> None:
        with coordinator.stopwatch.waiting("link", buffers[0].device) if buffers else nullcontext():
            original(group, buffers, *arguments)

    def watch_functional_gathers() -> None:
        for name in patches.FUNCTIONAL_GATHERS:
            if hasattr(sys.modules[_FUNCTIONAL], name):
                patches.install(f"{_FUNCTIONAL}:{name}", partial(count_gather, 0, "self"), layer="ddp")

    process_group.coordinate_calls(
        coordinator, lambda group: isinstance(group, process_group.ProcessGroupOverMPI)
    )
    patches.install("torch.distributed:all_reduce", count_reduction, layer="ddp")
    # DDP sends rank 0's buffers in this way before each forward pass.
    patches.install("torch.distributed:_broadcast_coalesced", time_buffers, in_all_modules=False, layer="ddp")
    for name, position in _GATHERED_ARGUMENTS.items():
        if hasattr(dist, name):
            counting = partial(count_gather, position, process_group.parameters_of(name)[position])
            patches.install(f"torch.distributed:{name}", counting, layer="ddp")
    patches.after_import(_FUNCTIONAL, watch_functional_gathers)


@contextmanager
def timing_wait(roots: object) -> Iterator[None]:
    """Returns a context for a backward pass, at whose end DDP's wait for the gradients is booked to the link.

    Args:
        roots: The tensor or the tensors from which the pass starts.
    """
    root = next(iter(roots), None) if isinstance(roots, list | tuple) else roots
    if not (isinstance(root, torch.Tensor) and root.requires_grad):
        yield
        return
    stopwatch = coordinator_of(process.own_communicator()).stopwatch
    with ExitStack() as waiting:

        def before_wait() -> None:
            waiting.enter_context(stopwatch.waiting("link", root.device))

        # DDP waits in a callback that it adds later in the pass, and that therefore runs after this one.
        with root.register_hook(lambda _: torch_private.at_end_of_backward_pass(before_wait)):
            yield
