"""What the terminal and a detached agent tell each other. They travel as JSON, through the host's helper."""

from __future__ import annotations

import sys
from typing import Any

from msgspec import Struct

from pushreduce.communication.encrypted.addresses import Address, Place
from pushreduce.communication.interface.agent_messages import Failed, Utilisation
from pushreduce.run.agent.options import command_of
from pushreduce.run.agent.rendezvous import Phase


class Command(Struct, frozen=True):
    """What the user has asked of all hosts. Each completes it to its `Options`."""

    words: list[str]
    """The script and its options."""
    is_module: bool
    typed: str
    num_ranks: int | None
    min_hosts: int
    script_resumes: bool
    seed: int
    algorithm: str | None
    settings: dict[str, Any]
    is_ddp: bool
    trusts_network: bool = False
    state_folder: str = ""
    """The name of the folder of states, which the terminal chooses so that a state can move to any host."""

    def words_here(self) -> list[str]:
        """Returns the words that start the script on this machine, or raises UsageError."""
        return [sys.executable, "-m", *self.words] if self.is_module else command_of(self.words)


class Order(Struct, frozen=True):
    """All that an agent needs to start."""

    command: Command
    place: Place
    secret: str
    job_id: str
    start_id: str
    """A name for this start of the terminal's command."""
    lease_seconds: float
    is_restart: bool = False
    """Whether the job may have gone on without this host."""


class Lease(Struct, frozen=True):
    """The terminal's present wishes. An agent stops if they have not been renewed for `Order.lease_seconds`."""

    renewed_at: float
    """The terminal's time. Only its change matters, because the clocks may differ."""
    calls: list[Address] | None
    """Where the agent reaches other agents, or None for no change. Each new connection gives a tunnel another port."""
    num_signals: int
    """How often the agent has been asked to stop."""
    is_ctrl_c: bool = False


class Report(Struct, frozen=True):
    """The state of an agent. See `HostStatus` for the entries of the same names."""

    start_id: str = ""
    phase: Phase = "waiting"
    is_first: bool = False
    """Whether the host has rank 0, which reports and uploads."""
    num_rounds: int = 0
    is_apart: bool = False
    can_resume: bool = False
    utilisation: Utilisation | None = None
    was_signalled: bool = False
    """Whether the agent has ended because it was asked to, or because its lease ran out."""
    has_lease_expired: bool = False
    error: Failed | None = None
    """Why else the agent has ended early, if the cause is on its own host."""
    exit_code: int | None = None
    """The agent's exit code, once it has ended. It stays None if the agent is killed."""


class Poll(Struct, frozen=True):
    """A helper's answer about its agent."""

    is_alive: bool
    report: Report
    logs: dict[str, str]
    """The new bytes of each log, as Latin-1."""
