"""Connects the ranks when a script under `--ddp` calls `init_process_group`, whichever address it names."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.algorithms import SELF_CHOOSING
from pushreduce.algorithms.auto.candidates import ALL_REDUCE
from pushreduce.algorithms.worker.coordinator import coordinator_of
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.interface.remedies import note_unchanged_script
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.job import own_code
from pushreduce.communication.runtime.launch import has_agent
from pushreduce.optimizer import process
from pushreduce.optimizer.collectives import process_group
from pushreduce.run.ddp import shared_files, time_limits, torch_group
from pushreduce.run.ddp.message_store import MessageStore
from pushreduce.run.ddp.messages import PeerMessages
from pushreduce.run.ddp.own_groups import WorldGroup
from pushreduce.run.ddp.request import RankRequest
from pushreduce.run.trainers import facts

_has_made_calls = False
_num_setup_calls: int | None = None
"""The number of collective calls that pushreduce has made to connect the ranks, or None until they are connected."""


def start(
    request: RankRequest, original: Callable[..., None], arguments: Sequence[Any], keywords: Mapping[str, Any]
) -> None:
    """Starts the default process group: torch's own if the ranks can have it, or else pushreduce's. It is collective.

    Args:
        original: torch's `init_process_group`, for which the script has given the other arguments.

    Raises:
        UsageError: if the script takes itself for another rank than the one that `run` has started.
    """
    shutdown.install_exception_hook(usage_errors_in_one_line=True)
    arguments_by_name = inspect.signature(original).bind(*arguments, **keywords).arguments
    _check_position(request, arguments_by_name)
    given_timeout = arguments_by_name.get("timeout") or timedelta()
    shared_files.before_call_over_all_ranks()
    # The ranks stay connected if the script destroys its group and starts another.
    if _num_setup_calls is None:
        time_limits.allow_waits_of(given_timeout)
        _connect(request)
    ranks = process.own_communicator()
    coordinator = coordinator_of(ranks)
    time_limits.allow_waits_of(given_timeout, coordinator)
    if torch_group.is_possible(arguments_by_name.get("backend")):
        torch_group.start(original, arguments_by_name)
        return
    timeout = given_timeout or dist.constants.default_pg_timeout
    messages = PeerMessages(ranks)
    store = MessageStore(messages, ranks.rank, ranks.size, timeout)
    if ranks.rank == 0:
        coordinator.background_tasks.add(store.serve)
    process_group.register(coordinator, partial(WorldGroup, messages=messages, timeout=timeout, store=store))
    original(process_group.BACKEND, store=store, rank=ranks.rank, world_size=ranks.size)
    torch_group.use_within_hosts()
    # Libraries decide by this name whether they wrap the model in DDP, and on which device they communicate.
    default_backend = "nccl" if torch.cuda.device_count() else "gloo"
    torch_private.rename_backend(
        dist.group.WORLD, str(arguments_by_name.get("backend") or default_backend).lower()
    )


def _check_position(request: RankRequest, given: Mapping[str, Any]) -> None:
    """Raises UsageError if the arguments `given` to `init_process_group` mean another rank or size than `run`'s."""
    rank = _number_in(given, "rank", "RANK")
    size = _number_in(given, "world_size", "WORLD_SIZE")
    if (rank, size) != (request.rank, request.size):
        raise UsageError(
            f"the script starts its process group as rank {rank} of {size}, but pushreduce run has started it as rank "
            f"{request.rank} of {request.size}: give the command that torchrun would get, which reads RANK and "
            "WORLD_SIZE and starts no processes itself"
        )


def _number_in(given: Mapping[str, Any], argument: str, variable: str) -> int:
    """Returns an argument of `init_process_group`, or else the environment variable that is its default, or else -1."""
    value = int(given.get(argument, -1))
    return value if value >= 0 else int(os.environ.get(variable, -1))


def has_made_calls() -> bool:
    """Returns whether this rank has ever made a collective call, apart from those that connected the ranks."""
    global _has_made_calls
    _has_made_calls = _has_made_calls or _finds_calls()
    return _has_made_calls


def _finds_calls() -> bool:
    if _num_setup_calls is None:
        return False
    if torch_group.is_default() and torch_private.num_collectives():
        return True
    if isinstance(dist.group.WORLD, WorldGroup) and dist.group.WORLD.messages.has_sent:
        return True
    return coordinator_of(process.own_communicator()).num_calls > _num_setup_calls


def _connect(request: RankRequest) -> None:
    """Connects the ranks, and compares their code.

    It is collective, and raises UsageError if the script differs between the ranks.
    """
    global _num_setup_calls
    note_unchanged_script(ALL_REDUCE.options)
    if has_agent():
        # This flag says that the script takes its algorithm from `pushreduce run`. Without it, connecting
        # would fail if the user has given `--algorithm` or `--setting`.
        client().is_attached = True
    # The backend must not see torchrun's address variables if they hold dummy values.
    placeholders = {name: os.environ.pop(name) for name in request.placeholders if name in os.environ}
    # With "host", the ranks of a host train one replica together. With "process", each rank has its own.
    may_join_ranks = request.algorithm in SELF_CHOOSING or request.settings.get("worker") == "host"
    ranks = process.connect(worker="host" if may_join_ranks else "process")
    os.environ.update(placeholders)
    facts.compare(own_code.facts(), ranks, "init_process_group()")
    _num_setup_calls = coordinator_of(ranks).num_calls
    shared_files.watch_calls(coordinator_of(ranks).stopwatch)
