"""Starts and ends a job on torch.distributed. This module implements `runtime.backend.Backend`.

It imports torch only inside functions, so that it can report an error in that import.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from pushreduce.communication.runtime.consistency import (
    check_consistency,
    raise_first_problem,
    warn_if_crowded,
)
from pushreduce.communication.runtime.health import heartbeat, outage, script_sockets, shutdown
from pushreduce.communication.runtime.launch import (
    SIZE_OF_TORCHRUN,
    Launch,
    StartupError,
    is_torchrun,
    this_launch,
)

if TYPE_CHECKING:
    from pushreduce.communication.interface.communicator import Communicator
    from pushreduce.communication.torch_distributed.ranks import Ranks


_world: Ranks | None = None
_aborts: Ranks | None = None
_machines: list[str] = []
_settings_made: dict[str, str] = {}
_is_aborting = threading.Event()


def connect(problem: str, worker: str, settings: Mapping[str, str]) -> Communicator:
    if problem and this_launch().num_ranks == 1:  # No other rank has to be told, so torch is not needed.
        raise StartupError(problem)
    one_thread = os.environ.setdefault("OMP_NUM_THREADS", "1") == "1"
    import torch

    from pushreduce.communication.torch_distributed.communicator import TorchDistributed

    if one_thread:
        torch.set_num_threads(1)
    try:
        world = _world or _start(this_launch())
    except StartupError as error:
        raise StartupError(problem or str(error)) from error
    raise_first_problem(world, problem or outage.find_problem())
    check_consistency(world, settings, with_mpi=False)
    local = _place_on_host(world.rank)
    warn_if_crowded(world, local[1])
    return TorchDistributed(world.Dup(), _machines, local)


def _start(job: Launch) -> Ranks:
    """Connects the ranks, and starts watching them."""
    global _world, _aborts
    from pushreduce.communication.runtime.devices import nccl
    from pushreduce.communication.torch_distributed import bootstrap
    from pushreduce.communication.torch_distributed.ranks import Ranks, Topics

    bootstrap.check_elastic_store()
    if job.rank >= job.num_ranks:
        raise StartupError(
            f"this process is rank {job.rank} of {job.num_ranks}: correct RANK or {job.variable}"
        )
    if job.num_ranks == 1:
        topics = Topics(None, 0, 1)
        addresses = [bootstrap.LOOPBACK]
        _machines.append("")
    else:
        topics, greetings, addresses = bootstrap.meet(job)
        _machines.extend(greeting.machine for greeting in greetings)
        _settings_made.update(nccl.use_interface(greetings[job.rank].interfaces[addresses[job.rank]]))
    world = Ranks(topics, "world", range(job.num_ranks))
    _aborts = world.Dup()
    _aborts.listen(_follow_abort)
    os.register_at_fork(after_in_child=_leave_job)
    shutdown.register_exit_handler()
    world.barrier()
    _world = world
    _settings_made.update(nccl.stay_in_vpn(world.allgather, _settings_made))
    shutdown.install_exit_barrier(world)
    if (warning := heartbeat.start(world, addresses[0], bootstrap.outage_seconds())) and world.rank == 0:
        shutdown.say(f"warning: {warning}")
    return world


def _leave_job() -> None:
    """Keeps a forked process, such as a data loader's worker, off the rank's connections. An abort ends only it."""
    global _aborts
    _aborts = None


def _place_on_host(own_rank: int) -> tuple[int, int]:
    """Returns the local rank and size. torchrun's own values come first, as a host may run one torchrun per GPU."""
    given: Sequence[str] = [os.environ.get(name, "") for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE")]
    if (
        is_torchrun()
        and this_launch().variable == SIZE_OF_TORCHRUN
        and all(text.isdecimal() for text in given)
    ):
        return int(given[0]), int(given[1])
    own = _machines[own_rank]
    return _machines[:own_rank].count(own), _machines.count(own)


def rank() -> int:
    return this_launch().rank if _world is None else _world.rank


def _shares_terminal_with(other: int) -> bool:
    """Returns whether the output of rank `other` appears where this rank's does. Only mpirun and srun collect it."""
    return this_launch().variable != SIZE_OF_TORCHRUN or _machines[other] == _machines[rank()]


def _is_first_on_terminal() -> bool:
    return not any(map(_shares_terminal_with, range(rank())))


def report_together(message: str, exit_code: int) -> None:
    if _world is None:
        job = this_launch()
        if os.environ.get("LOCAL_RANK", "0") != "0":
            # The launcher ends this rank if the first has the same problem.
            time.sleep(shutdown.SECONDS_FOR_RANK_0)
        shutdown.say(message + (f" (on {socket.gethostname()})" if job.num_ranks > 1 else ""))
        shutdown.notify_launcher(exit_code)
        return
    if _is_first_on_terminal():
        shutdown.say(message)
    _world.barrier()


def abort(message: str, exit_code: int) -> NoReturn:
    _is_aborting.set()
    if _world is None or _aborts is None:
        shutdown.notify_launcher(exit_code)
    elif _world.size > 1:
        for to in range(_world.size):
            if to != _world.rank:
                _aborts.isend([message, exit_code], to)
        time.sleep(shutdown.SECONDS_TO_FORWARD)
    os._exit(exit_code)


def _follow_abort(source: int, order: list[Any]) -> NoReturn:
    """Ends this rank because rank `source` has aborted the job."""
    message, exit_code = order
    heartbeat.announce_exit()
    if not _is_aborting.is_set() and _is_first_on_terminal() and not _shares_terminal_with(source):
        _is_aborting.set()
        shutdown.say(message)
    time.sleep(shutdown.SECONDS_TO_FORWARD)  # A launcher ends the other ranks as soon as one exits.
    os._exit(exit_code)


def stop() -> None:
    """Ends the script's own connections. All other waits notice an exiting rank by themselves."""
    script_sockets.hang_up()


def describe() -> dict[str, Any]:
    return {"all_reduce": "over gloo on CPUs, and NCCL on GPUs", "settings_made": dict(_settings_made)}
