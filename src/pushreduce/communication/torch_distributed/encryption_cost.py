"""Tells the user if the CPU time of encryption limits a job, rather than its network."""

from __future__ import annotations

import threading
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
_BUSY_SHARE = 0.7
"""The share of a core from which CPU time is the limit of an average."""
_FEW_CORES = 2
"""With at most this many cores, the rank's threads that move the bytes compete with the agent, and so count too."""
_MOVING_THREADS = ("to the agent", "from the agent", "averages")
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
        self._busy_seconds = 0.0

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
        cpu_seconds_before = self._cpu_seconds()
        yield
        self._busy_seconds += self._cpu_seconds() - cpu_seconds_before
        self._seconds += time.monotonic() - began_at
        job_seconds = time.monotonic() - self._first_at
        waited_seconds = min(links.waited_seconds - self._waited_before_first, self._seconds)
        if job_seconds > _MIN_JOB_SECONDS and waited_seconds > _COSTLY_SHARE * job_seconds:
            self.say_if_bottleneck()

    def say_if_bottleneck(self) -> None:
        """Prints a line, once, if the CPU has been busy for most of the time of those averages."""
        if self._seconds > _MIN_SECONDS and self._busy_seconds > _BUSY_SHARE * self._seconds:
            _say_once()

    def _cpu_seconds(self) -> float:
        """Returns the CPU time so far that would limit an average."""
        seconds = _cpu_seconds_of_moving_threads() if num_cores() <= _FEW_CORES else 0.0
        with suppress(psutil.NoSuchProcess):  # The rank is about to be interrupted then.
            times = self._agent.cpu_times()
            seconds += times.user + times.system
        return seconds


def _cpu_seconds_of_moving_threads() -> float:
    moving = {thread.native_id for thread in threading.enumerate() if thread.name in _MOVING_THREADS}
    threads = [thread for thread in psutil.Process().threads() if thread.id in moving]
    return float(sum(thread.user_time + thread.system_time for thread in threads))


@cache
def _say_once() -> None:
    say(
        "pushreduce: the CPU time of encryption limits this job, and not the network: if you trust everyone on that "
        "network, add --trusted-network"
    )
