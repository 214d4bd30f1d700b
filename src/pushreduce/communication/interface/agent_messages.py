"""What a rank and its host's agent, the process of `pushreduce run`, tell each other through a local socket.

A rank has one connection for each `Line`. It begins with `OPENING`, and each message with `HEADER`.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Any, Literal

from msgspec import Struct

OPENING = struct.Struct("<HB")
"""The rank's index on its host, and the line."""
HEADER = struct.Struct("<II")
"""The rank that is to get the message, if any, and its length."""
SEND_BUFFER_BYTES = 1 << 20
"""The buffer that both ends ask the system for. With less than a message, they would take turns within each."""

Resumption = Literal["none", "checkpoints", "on demand"]
"""Whether a script can continue after a restart, and if so, whether it can save its state when it is asked to."""


class Line(IntEnum):
    CONTROL = 0
    SHORT = 1
    """The line for short messages to other ranks, which must not queue behind long ones."""
    LONG = 2


class RankEnvironment(Struct, frozen=True):
    """What a rank's processes find in their environment."""

    socket: str
    local_rank: int
    reports: bool
    """Whether this rank is the one that reports to W&B, and that uploads unless its agent forbids that."""
    seed: int
    algorithm: str | None
    """The name of the algorithm, or None if the user has named none."""
    settings: dict[str, Any]
    folder: str
    """Where this command keeps the states from which it resumes."""
    command: str
    """The words up to the script, for messages."""
    command_id: str
    """A digest of the script's words as they were typed. Unlike `folder`, it outlasts a change of `command_facts`."""
    command_facts: dict[str, str]
    """The rest of what chooses `folder`, by the words that name it in a message."""
    gpu: str = ""
    """The value of CUDA_VISIBLE_DEVICES that the agent has set, if any."""
    job_id: str = ""
    """A name that a launcher keeps until the job has finished, however often it starts the agents."""
    trusts_network: bool = False
    """Whether the ranks of different hosts connect to each other directly, without encryption."""
    agent_pid: int = 0
    job_began_at: float = 0.0
    """The time from which the job's duration counts, by `time.monotonic`."""
    script_began_at: float = 0.0
    is_restart: bool = False
    """Whether an earlier start of the script has trained under the same agent."""
    directories: tuple[str, ...] = ()
    """Where the hosts that share their files have the working directory, beginning with this one."""
    file_gate: str = ""
    """The socket at which a rank under `--ddp` waits for its files to reach the other hosts, if any have to."""

    @property
    def is_started_over_ssh(self) -> bool:
        return bool(self.job_id)


class Ready(Struct, frozen=True, tag=True):
    """The rank waits for the rendezvous, whose result is a `RendezvousInfo`."""

    facts: dict[str, str]
    """What must be the same on all hosts, by the words that name it in a message."""
    resumption: Resumption


class HandsOverState(Struct, frozen=True, tag=True):
    """The script can save its state on demand, which it did not yet know when it sent `Ready`."""


class TimeLeft(Struct, frozen=True, tag=True):
    """The script's estimate of the remaining training time."""

    seconds_left: float


class Utilisation(Struct, frozen=True, tag=True):
    """How busy a rank has been in its recent steps."""

    batch_share: float
    waiting_share: float
    """The share of the time in which it has waited for other ranks."""
    speed_up: float | None = None
    """The job's measured speed-up over the fastest host alone, once it is known."""


class Ending(Struct, frozen=True, tag=True):
    """The script has returned, so its exit is no crash."""


class Stopped(Struct, frozen=True, tag=True):
    """After an `Interruption`, the rank has saved what it can, and waits to be killed."""


class Disconnected(Struct, frozen=True, tag=True):
    """A direct connection to another rank has broken, and the rank waits for an `Interruption`."""

    cause: str


class UsesStates(Struct, frozen=True, tag=True):
    """These files in `RankEnvironment.folder` hold states of this job, and so are deleted when it has finished."""

    names: list[str]


class Failed(Struct, frozen=True, tag=True):
    message: str
    exit_code: int
    is_printed: bool


class RendezvousInfo(Struct, frozen=True, tag=True):
    """The result of a rendezvous, as one rank learns it."""

    run_id: str
    """The ID of the worker group. Unlike torchelastic's, it changes with every restart."""
    rank: int
    hosts: list[str]
    """The label of each rank's host."""
    neighbour_ip: str = ""
    """The IP address of another host to which this one has a link, if any. It shows which network the job uses."""


class Interruption(Struct, frozen=True, tag=True):
    has_lost_rank: bool
    """Whether some rank will not answer any more."""
    is_final: bool
    """Whether this host leaves the job, so that even a script that needs no other rank must stop."""


FromRank = (
    Ready | HandsOverState | TimeLeft | Utilisation | Ending | Stopped | Disconnected | UsesStates | Failed
)
ToRank = RendezvousInfo | Interruption
