"""Lets an event of a schedule happen to an emulated host."""

from __future__ import annotations

import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

import psutil

from experiments.harness.emulated_cluster import Emulated
from experiments.slow_links.changing_hosts.schedule import Event


class Hosts(Protocol):
    cluster: Emulated
    processes: dict[int, subprocess.Popen[str]]

    def start(self, host: int) -> None: ...

    def family(self, host: int) -> list[psutil.Process]:
        """Returns the host's training process and its children."""

    def watch(self, until: float) -> None:
        """Waits until that time, and raises an error if a host fails."""


def inflict(event: Event, hosts: Hosts) -> None:
    """Returns when the event is over."""
    print(f"{(now := time.monotonic()):.1f} {event}", flush=True)
    if event.kind == "kill":
        del hosts.processes[event.host]
        hosts.cluster.kill(event.host, wipe_disk=True)
    elif event.kind == "join":
        hosts.cluster.revive(event.host)
        hosts.start(event.host)
    elif event.kind == "outage":
        with ThreadPoolExecutor() as pool:
            words = "--outage-seconds", str(event.seconds), "--host", str(event.host)
            outage = pool.submit(hosts.cluster.call, "change", *words)
            hosts.watch(now + event.seconds)
            outage.result().check_returncode()
    else:
        for each in (family := hosts.family(event.host)):
            each.send_signal(signal.SIGSTOP)
        hosts.watch(now + event.seconds)
        for each in family:
            each.send_signal(signal.SIGCONT)
