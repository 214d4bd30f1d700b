"""When both backends must do without NCCL, and how they keep it on the right network."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private
from pushreduce.communication.runtime.comparison import Rule, find_differences
from pushreduce.communication.runtime.devices import nccl_conf
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import StartupError, has_agent, is_under_ddp

USED_BY_SCRIPT = (
    "the script has an NCCL group of its own, which could deadlock with a second one: use the process group that "
    'pushreduce.init() provides, or give yours the backend "gloo"'
)

HOST_GROUP = "pushreduce_host"
"""The description of the process group behind a host's mesh for FSDP2."""

is_left_to_script = False
"""Whether any rank's script has made an NCCL group. All ranks set it together, while no average is in flight."""

_INTERFACES = Path("/sys/class/net")
_TUNNEL_TYPES = {512, 768, 769, 776, 778, 65534}
"""Linux's hardware types for PPP, three kinds of IP in IP, GRE, and none, which WireGuard and TUN devices have."""
_NCCL_INTERFACE = nccl_conf.INTERFACE_VARIABLE
_INTERFACE_VARIABLES = (_NCCL_INTERFACE, "OMPI_MCA_btl_tcp_if_include", "UCX_NET_DEVICES", "HYDRA_IFACE")
_ONLY_SOCKETS = {"NCCL_NET": "Socket", "NCCL_IB_DISABLE": "1"}


def version() -> str:
    """Returns the version of torch's NCCL, or an empty string if it has none. It does not start CUDA."""
    return ".".join(map(str, torch.cuda.nccl.version())) if dist.is_nccl_available() else ""


def mixed_versions(versions: Sequence[str]) -> str:
    """Returns the cause and the remedy if the ranks' versions differ, as they may within one release of torch."""
    rule = Rule(
        "NCCL", "install torch for the same CUDA version on all hosts, because NCCL refuses mixed versions"
    )
    table = [{"NCCL": version or "missing"} for version in versions]
    found = find_differences(table, [f"rank {rank}" for rank in range(len(versions))], [rule])
    return found[0].text if found else ""


def sizes_of_scripts_groups() -> list[int]:
    """Returns the size of each NCCL group that the script or its trainer has made with this rank.

    Two groups can deadlock unless all ranks launch their operations in the same order. Ours start in the background,
    and many of the script's cannot be intercepted, such as those of a DDP wrapper. So only one side may use NCCL.
    """
    return [group.size() for group in _groups_of_script()]


def _groups_of_script() -> list[Any]:
    # Torch lists a group under the backend that was asked for, even if our default group has made one of its own kind.
    groups = torch_private.backends_by_group().items()
    return [group for group, backends in groups if "nccl" in backends and group.name() != "pushreduce"]


@cache
def announce_fallback(route: str, problem: str) -> None:
    """Says once that GPU tensors take another route. `problem` gives the cause and the remedy."""
    if problem == USED_BY_SCRIPT and any(group.group_desc == HOST_GROUP for group in _groups_of_script()):
        return  # FSDP2 needs that group, and the messages of a sharded host are in host memory in any case.
    if problem == USED_BY_SCRIPT and is_under_ddp():
        return  # DDP's own averages use NCCL, and compressed ones never do.
    shutdown.say(f"note: GPU tensors are sent through {route} instead of NCCL, because {problem}")


def stay_on_host() -> None:
    """Keeps NCCL's sockets on loopback under `pushreduce run`. Call it before a group of one host's ranks is made.

    They are not authenticated, and NCCL prefers any other interface. A user's own choice is kept.
    """
    if has_agent():
        os.environ.setdefault(_NCCL_INTERFACE, "lo")


def use_interface(name: str) -> dict[str, str]:
    """Gives NCCL the job's interface unless another has been chosen, and returns the variables set.

    A choice in NCCL's files is made for all jobs, so it does not lead this one out of its machine or its VPN.
    """
    is_private = name == "lo" or _is_tunnel(_INTERFACES / name)
    is_chosen = _NCCL_INTERFACE in os.environ or (nccl_conf.names_interface() and not is_private)
    made = {} if is_chosen else {_NCCL_INTERFACE: f"={name}"}
    os.environ.update(made)
    return made


def use_address(
    allgather: Callable[[Any], list[Any]], address: str, interfaces: Mapping[str, str]
) -> dict[str, str]:
    """Keeps NCCL on `address` unless the user has set its interface, and returns the variables set. It is collective.

    Args:
        interfaces: the interface of each of this host's addresses, in the system's order.

    Raises:
        StartupError: on all ranks, if NCCL would take another address on any. It takes the first of an interface.
    """
    name = interfaces[address]
    is_ipv6 = ":" in address
    first = next(other for other in interfaces if interfaces[other] == name and (":" in other) == is_ipv6)
    made = {}
    if _NCCL_INTERFACE not in os.environ:
        made = {_NCCL_INTERFACE: f"={name}", "NCCL_SOCKET_FAMILY": "AF_INET6" if is_ipv6 else "AF_INET"}
    problem = ""
    if made and first != address:
        problem = (
            f"NCCL would send the gradients from {first} instead of {address}, because that is the first address of "
            f"{name}: remove --trusted-network, or set {_NCCL_INTERFACE}={name} there if you trust that network too"
        )
    has_nccl = dist.is_nccl_available() and torch.cuda.device_count() > 0
    have_nccl, problems = zip(*allgather((has_nccl, problem)), strict=True)
    if all(have_nccl) and any(problems):
        raise StartupError(next(filter(None, problems)))
    os.environ.update(made)
    return made


def stay_in_vpn(allgather: Callable[[Any], list[Any]], made_before: Collection[str]) -> dict[str, str]:
    """Limits NCCL to sockets if any rank's interface is a tunnel, and returns the variables set. It is collective.

    NCCL prefers any InfiniBand or RoCE card to the interface that it is given. The data would then leave the VPN
    unencrypted, or never arrive. A user's own choice of NCCL's network is kept.

    Args:
        made_before: the variables that pushreduce has set, rather than the user.
    """
    tunnels = _chosen_tunnels()
    has_chosen = any(name in os.environ for name in _ONLY_SOCKETS)
    made = dict(_ONLY_SOCKETS) if any(allgather(bool(tunnels))) and not has_chosen else {}
    if tunnels and (_NCCL_INTERFACE not in os.environ or _NCCL_INTERFACE in made_before):
        made[_NCCL_INTERFACE] = "=" + ",".join(tunnels)
    os.environ.update(made)
    return made


def _chosen_tunnels() -> list[str]:
    """Returns the interfaces that this rank has been told to use, if all of them are tunnels."""
    for variable in _INTERFACE_VARIABLES:
        value = os.environ.get(variable, "")
        names = tuple(filter(None, value.removeprefix("=").split(",")))
        by_prefix = variable == _NCCL_INTERFACE and not value.startswith("=")
        chosen = [
            interface
            for interface in sorted(_INTERFACES.glob("*"))
            if interface.name in names or (by_prefix and interface.name.startswith(names))
        ]
        if chosen and not value.startswith("^"):  # That sign makes it a list of excluded interfaces.
            return [interface.name for interface in chosen] if all(map(_is_tunnel, chosen)) else []
    return []


def _is_tunnel(interface: Path) -> bool:
    with suppress(OSError):  # A TAP device has Ethernet's type, and only its flags give it away.
        return (interface / "tun_flags").exists() or int((interface / "type").read_text()) in _TUNNEL_TYPES
    return False
