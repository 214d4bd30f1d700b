"""Splits a process's whole time, and all bytes that it sends, among the phases of a job.

The bytes are the kernel's counts for the process's TCP connections, so they include the messages of every library.
Shared memory and RDMA bypass them, and a simulated cluster has none.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Literal, NamedTuple

import psutil

from pushreduce.communication.interface.clock import seconds_since_boot
from pushreduce.communication.runtime.sockets import bytes_delivered

if TYPE_CHECKING:  # This import needs torch, and reading a summary should not have to load torch.
    from pushreduce.communication.interface.communicator import Communicator

Phase = Literal[
    "start_up", "measurement", "resume", "training", "drains", "evaluation", "checkpoints", "exit"
]
_TITLES: dict[Phase, str] = {
    "start_up": "start-up",
    "measurement": "measuring the link and a step",
    "resume": "resuming",
    "training": "training steps",
    "drains": "completing messages in flight",
    "evaluation": "evaluations",
    "checkpoints": "checkpoints",
    "exit": "saving the results",
}
TITLE_WIDTH = 2 + max(map(len, _TITLES.values()))


class Cost(NamedTuple):
    seconds: float = 0.0
    bytes_sent: int = 0


class Costs(dict[Phase, Cost]):
    """The cost of each phase that has occurred. It prints as a table."""

    @property
    def total(self) -> Cost:
        """The sum over all phases."""
        return Cost(
            sum(cost.seconds for cost in self.values()), sum(cost.bytes_sent for cost in self.values())
        )

    def to_json(self) -> dict[str, dict[str, float]]:
        return {phase: cost._asdict() for phase, cost in self.items()}

    @classmethod
    def from_json(cls, content: Mapping[Phase, Mapping[str, float]]) -> Costs:
        return cls(
            {phase: Cost(cost["seconds"], int(cost.get("bytes_sent", 0))) for phase, cost in content.items()}
        )

    def lines(self, width: int = TITLE_WIDTH) -> list[str]:
        """Returns the table's lines, whose first column has this width."""
        rows = [("the whole job", self.total), *((f"  {_TITLES[name]}", cost) for name, cost in self.items())]
        # Messages through shared memory are not counted, so a column of zeros would suggest that none were sent.
        has_bytes = round(self.total.bytes_sent / 1e6, 1) > 0
        return [f"{'':<{width}}  {'seconds':>9}" + (f" {'MB sent':>9}" if has_bytes else "")] + [
            f"{title:<{width}}  {cost.seconds:>9.1f}"
            + (f" {cost.bytes_sent / 1e6:>9.1f}" if has_bytes else "")
            for title, cost in rows
        ]

    def __str__(self) -> str:
        return "\n".join(self.lines())


class Account:
    """One rank's costs since its process started. The phase is "start_up" until `begin` is called."""

    def __init__(self, communicator: Communicator) -> None:
        self._clock = communicator.clock
        self._is_real = communicator.is_real
        self._has_other_hosts = communicator.local_size < communicator.size
        self._phases: list[Phase] = ["start_up"]
        self._costs: dict[Phase, Cost] = {}
        self._since = self._clock.now() - age_of_process() if self._is_real else 0.0
        self._bytes_by_socket: dict[str, int] = {}  # It remembers the sockets that have been closed.
        self._num_copied = 0
        self.bytes_copied: Callable[[], int] = lambda: 0
        """Returns the bytes of the files that a background thread has sent. They count as those of checkpoints."""
        self.bytes_by_process: Callable[[], int] | None = None
        """Returns the bytes that a child process has sent to the other hosts. They replace those of the sockets."""

    def begin(self, phase: Phase) -> None:
        """Sets the phase that applies outside `during`."""
        self._book()
        self._phases[0] = phase

    @contextmanager
    def during(self, phase: Phase) -> Iterator[None]:
        """Books the block's costs to `phase`, except those of a nested block."""
        self._book()
        self._phases.append(phase)
        try:
            yield
        finally:
            self._book()
            self._phases.pop()

    def costs(self) -> Costs:
        """Returns the costs so far."""
        self._book()
        return Costs({phase: self._costs[phase] for phase in _TITLES if phase in self._costs})

    def _book(self) -> None:
        before = sum(self._bytes_by_socket.values())
        if self.bytes_by_process is not None:
            self._bytes_by_socket["process"] = self.bytes_by_process()
        elif self._is_real:
            self._bytes_by_socket |= bytes_delivered(to_other_hosts=self._has_other_hosts)
        num_bytes = sum(self._bytes_by_socket.values()) - before
        phase = self._phases[-1]
        num_copied = min(self.bytes_copied() - self._num_copied, num_bytes)
        self._num_copied += num_copied
        if num_copied > 0 and phase in ("training", "drains", "evaluation"):
            self._add("checkpoints", 0.0, num_copied)
            num_bytes -= num_copied
        since = self._since
        self._since = self._clock.now()
        self._add(phase, self._since - since, num_bytes)

    def _add(self, phase: Phase, seconds: float, num_bytes: int) -> None:
        before = self._costs.get(phase, Cost())
        self._costs[phase] = Cost(before.seconds + seconds, before.bytes_sent + num_bytes)


def account_of(communicator: Communicator) -> Account:
    """Returns the account of a communicator's rank. It does not communicate."""
    attributes = vars(communicator)  # It is stored there so that both are freed together.
    if "_account" not in attributes:
        attributes["_account"] = Account(communicator)
    account: Account = attributes["_account"]
    return account


def age_of_process() -> float:
    """Returns the seconds since this process was started."""
    if sys.platform != "linux":
        return max(0.0, time.time() - psutil.Process().create_time())
    # On Linux, psutil's value is wrong by up to a second.
    with open("/proc/self/stat", "rb") as file:
        started_ticks = int(file.read().rpartition(b")")[2].split()[19])
    # Linux rounds the start down to a tick, but a file from just before the command must not seem newer.
    return max(0.0, seconds_since_boot() - (started_ticks + 1) / os.sysconf("SC_CLK_TCK"))
