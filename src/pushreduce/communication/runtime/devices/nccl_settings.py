"""Decides which environment variables NCCL needs. It does not use NCCL, and it keeps what the user has set."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from pushreduce.communication.runtime.launch import BRIDGE

_INTERFACES = "NCCL_SOCKET_IFNAME"


def nccl_variables(interfaces: Collection[str], environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables to set in a job on several hosts, before its first NCCL operation.

    By itself NCCL passes over Docker's default bridge, but not over those of Docker Compose or Kubernetes.

    Args:
        interfaces: the names of this host's network interfaces that are up and have an address.
    """
    bridges = [name for name in interfaces if BRIDGE.match(name)]
    others = set(interfaces) - {"lo", *bridges}
    # NCCL prefers interfaces named ib*, but only while the variable is not set.
    if (
        _INTERFACES in environment
        or not bridges
        or not others
        or any(name.startswith("ib") for name in others)
    ):
        return {}
    return {
        _INTERFACES: "^=" + ",".join(["lo", *sorted(bridges)])
    }  # "^" excludes, and "=" matches whole names.
