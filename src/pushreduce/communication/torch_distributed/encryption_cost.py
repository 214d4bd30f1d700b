"""Tells the user if the CPU time of encryption limits a job, rather than its network."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

import psutil

from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.communication.torch_distributed.operations import Operation

_MIN_BYTES = 4 << 20
"""The size from which an average shows the speed of the link, and not its latency."""
_BUSY_SHARE = 0.6
"""The agent's share of a core from which its CPU time is the limit. It may have to share that core with the rank."""
_MIN_SECONDS = 0.2
"""The least time of all averages by which the agent is judged. The system counts its CPU time in steps of 10 ms."""
_MIN_JOB_SECONDS = 10.0
_COSTLY_SHARE = 0.2
"""The share of a job's time in uncompressed averages from which the job suffers from their speed."""


class EncryptionCost:
    """Compares the agent's CPU time with the duration of large uncompressed averages, which pass through it."""

    def __init__(self) -> None:
        self._agent = psutil.Process(client().assignment.agent_pid)
        self._first_at: float | None = None
        self._seconds = 0.0
        self._agent_seconds = 0.0

    @contextmanager
    def timing(self, operation: Operation) -> Iterator[None]:
        """Surrounds an operation. It names the bottleneck if the job spends much of its time in such averages."""
        if operation.kind != "average" or operation.source.nbytes < _MIN_BYTES:
            yield
            return
        began_at = time.monotonic()
        agent_seconds_before = self._cpu_seconds_of_agent()
        yield
        self._agent_seconds += self._cpu_seconds_of_agent() - agent_seconds_before
        self._seconds += time.monotonic() - began_at
        self._first_at = self._first_at or began_at
        job_seconds = time.monotonic() - self._first_at
        if job_seconds > _MIN_JOB_SECONDS and self._seconds > _COSTLY_SHARE * job_seconds:
            self.say_if_bottleneck()

    def say_if_bottleneck(self) -> None:
        """Prints a line, once, if the agent has been busy for most of the time of those averages."""
        if self._seconds > _MIN_SECONDS and self._agent_seconds > _BUSY_SHARE * self._seconds:
            _say_once()

    def _cpu_seconds_of_agent(self) -> float:
        with suppress(psutil.NoSuchProcess):  # The rank is about to be interrupted then.
            times = self._agent.cpu_times()
            return float(times.user + times.system)
        return 0.0


@cache
def _say_once() -> None:
    say(
        "pushreduce: the CPU time of encryption limits this job, and not the network: if you trust everyone on that "
        "network, add --trusted-network"
    )
