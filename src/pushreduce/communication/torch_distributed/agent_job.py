"""Implements `runtime.backend.Backend` under `pushreduce run`, whose agents compare, watch and end the ranks."""

from __future__ import annotations

import atexit
from collections.abc import Mapping
from functools import cache
from typing import TYPE_CHECKING, Any, NoReturn

from pushreduce.communication.interface.agent_messages import Ending, Failed, Line
from pushreduce.communication.runtime import agent
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.communication.runtime.health import script_sockets, shutdown
from pushreduce.communication.runtime.job import own_code
from pushreduce.communication.runtime.launch import StartupError

if TYPE_CHECKING:
    from pushreduce.communication.interface.communicator import Communicator


def connect(problem: str, worker: str, settings: Mapping[str, str]) -> Communicator:
    if problem:
        raise StartupError(problem)
    client = agent.client()
    if (client.assignment.algorithm or client.assignment.settings) and not client.is_attached:
        raise StartupError(
            "this program chooses its own algorithm: remove --algorithm and --setting from the options of "
            "pushreduce run, and give them to the program"
        )
    client.facts.update({**own_code.facts(), **settings})
    return _start()


@cache
def _start() -> Communicator:
    from pushreduce.communication.torch_distributed import exit_gate, links, trusted_network
    from pushreduce.communication.torch_distributed.agent_groups import AgentGroups
    from pushreduce.communication.torch_distributed.communicator import TorchDistributed
    from pushreduce.communication.torch_distributed.ranks import Ranks, Topics

    client = agent.client()
    try:
        connections = {line: agent.Connection(client.assignment, line) for line in (Line.SHORT, Line.LONG)}
    except OSError as error:
        raise StartupError("pushreduce run has ended before its script: start it again") from error
    client.at_interruption = _give_up_on_others
    links.while_waiting = client.stop_if_interrupted
    atexit.register(exit_gate.close)  # The handlers run in reverse order, so this one follows the shutdown.
    shutdown.register_exit_handler()
    atexit.register(client.tell, Ending())
    rendezvous = client.next_rendezvous()
    size = len(rendezvous.hosts)
    groups = AgentGroups(rendezvous, connections)
    world = Ranks(Topics(groups if size > 1 else None, rendezvous.rank, size), "world", range(size))
    if trusted_network.is_trusted(rendezvous):
        world = trusted_network.connect(world, rendezvous)
    shutdown.install_exit_barrier(world)
    local = client.assignment.local_rank, rendezvous.hosts.count(rendezvous.hosts[rendezvous.rank])
    communicator = TorchDistributed(world.Dup(), rendezvous.hosts, local)
    communicator.can_mix_devices = True
    communicator.host_label = rendezvous.hosts[rendezvous.rank]
    if world.torch_groups is None or len(set(rendezvous.hosts)) == 1:
        account_of(communicator).bytes_by_process = lambda: groups.bytes_to_other_hosts
    return communicator


def _give_up_on_others() -> None:
    """Keeps an interrupted rank from waiting for others, in the script's own groups or at the exit."""
    script_sockets.hang_up()
    shutdown.leave_without_others()


def rank() -> int:
    client = agent.client()
    return client.assignment.local_rank if client.rendezvous is None else client.rendezvous.rank


def report_together(message: str, exit_code: int) -> None:
    agent.client().end_with(Failed(message, exit_code, is_printed=False), exit_code)


def abort(message: str, exit_code: int) -> NoReturn:
    agent.client().notes.add_error(message)
    agent.client().end_with(Failed(message, exit_code, is_printed=True), exit_code)


def stop() -> None:
    """Ends the script's own connections. All other waits notice an exiting rank by themselves."""
    script_sockets.hang_up()


def describe() -> dict[str, Any]:
    if agent.client().assignment.trusts_network:
        return {"all_reduce": "over gloo on CPUs, and NCCL on GPUs", "settings_made": {}}
    return {"all_reduce": "through the encrypted port of each host", "settings_made": {}}
