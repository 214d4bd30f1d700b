"""The environment variables of a rank under `pushreduce run --ddp`: torchrun's, and one with the user's options."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec

from pushreduce.communication.runtime.launch import DDP_RUN_ID, DDP_VARIABLE


class RankPosition(NamedTuple):
    """A rank's position in its job. Torchrun calls the index of a host its group rank."""

    rank: int
    size: int
    local_rank: int
    local_size: int
    group_rank: int
    num_groups: int

    @classmethod
    def among(cls, hosts: Sequence[str], rank: int) -> RankPosition:
        """Returns the position of a rank, given the name of each rank's host.

        With the hosts ["a", "b", "b"], rank 1 has the local rank 0 of 2, and the group rank 1 of 2.
        """
        own_host = hosts[rank]
        distinct_hosts = list(dict.fromkeys(hosts))
        return cls(
            rank=rank,
            size=len(hosts),
            local_rank=hosts[:rank].count(own_host),
            local_size=hosts.count(own_host),
            group_rank=distinct_hosts.index(own_host),
            num_groups=len(distinct_hosts),
        )

    def variables(self) -> dict[str, str]:
        """Returns the variables that torchrun would set, and those of the launchers that `run` replaces."""
        values = {
            "RANK": self.rank,
            "WORLD_SIZE": self.size,
            "LOCAL_RANK": self.local_rank,
            "LOCAL_WORLD_SIZE": self.local_size,
            "GROUP_RANK": self.group_rank,
            "NODE_RANK": self.group_rank,  # Composer's launcher sets it, and Composer needs it.
            "GROUP_WORLD_SIZE": self.num_groups,
            "ROLE_RANK": self.rank,
            "ROLE_WORLD_SIZE": self.size,
            "ROLE_NAME": "default",
            # Libraries insist on an address, but the process group does not use it.
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": 29500,
            # Without this, Lightning would start further processes itself.
            "TORCHELASTIC_RUN_ID": DDP_RUN_ID,
        }
        return {name: str(value) for name, value in values.items()}


class RankRequest(msgspec.Struct, frozen=True):
    """What `pushreduce run` tells a process that it starts: the user's algorithm and settings, and its rank."""

    algorithm: str
    settings: dict[str, Any]
    rank: int
    size: int
    placeholders: tuple[str, ...] = ()
    """The names of those of torchrun's address variables that hold dummy values, which a backend must not use."""

    def variables(self) -> dict[str, str]:
        """Returns the environment variable from which `this_request` reads this request."""
        return {DDP_VARIABLE: msgspec.json.encode(self).decode()}


def this_request() -> RankRequest:
    """Returns the request of this process, which must run under `--ddp`."""
    return msgspec.json.decode(os.environ[DDP_VARIABLE], type=RankRequest)
