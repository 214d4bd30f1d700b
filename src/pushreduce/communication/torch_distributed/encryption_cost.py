"""Tells the user if the CPU time of encryption limits a job, rather than its network."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

import psutil

from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.communication.runtime.launch import num_cores
from pushreduce.communication.torch_distributed import links
from pushreduce.communication.torch_distributed.operations import Operation

_MIN_BYTES = 4 << 20
"""The size from which an average shows the speed of the link, and not its latency."""
_BUSY_SHARE = 0.8
"""The agent's share of a core from which its CPU time is the limit."""
_BUSY_SHARE_OF_FEW_CORES = 0.5
"""The same on a host with at most two cores, of which the rank and the kernel take the rest."""
_MIN_SECONDS = 0.2
"""The least time of all averages by which the agent is judged. The system counts its CPU time in steps of 10 ms."""
_MIN_JOB_SECONDS = 10.0
_COSTLY_SHARE = 0.1
"""The share of a job's time spent waiting for those averages from which the job suffers from their speed."""


class EncryptionCost:
    """Compares the agent's CPU time with the duration of large uncompressed averages, which pass through it."""

    def __init__(self) -> None:
        self._agent = psutil.Process(client().assignment.agent_pid)
        self._first_at = 0.0
        self._waited_before_first = 0.0
        self._seconds = 0.0
        self._agent_seconds = 0.0

    @contextmanager
    def timing(self, operation: Operation) -> Iterator[None]:
        """Surrounds an operation. It names the bottleneck if the job waits much for such averages."""
        if operation.kind != "average" or operation.source.nbytes < _MIN_BYTES:
            yield
            return
        began_at = time.monotonic()
        if not self._seconds:
            self._first_at = began_at
            self._waited_before_first = links.waited_seconds
        agent_seconds_before = self._cpu_seconds_of_agent()
        yield
        self._agent_seconds += self._cpu_seconds_of_agent() - agent_seconds_before
        self._seconds += time.monotonic() - began_at
        job_seconds = time.monotonic() - self._first_at
        waited_seconds = min(links.waited_seconds - self._waited_before_first, self._seconds)
        if job_seconds > _MIN_JOB_SECONDS and waited_seconds > _COSTLY_SHARE * job_seconds:
            self.say_if_bottleneck()

    def say_if_bottleneck(self) -> None:
        """Prints a line, once, if the agent has been busy for most of the time of those averages."""
        busy_share = _BUSY_SHARE if num_cores() > 2 else _BUSY_SHARE_OF_FEW_CORES
        if self._seconds > _MIN_SECONDS and self._agent_seconds > busy_share * self._seconds:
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
