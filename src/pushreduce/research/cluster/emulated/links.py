"""Changes the links of a running cluster, even while programs use them: rates, packet loss and outages.

This module runs the commands of `plan.py` and `link_commands.py`, and reads the state back from the kernel. A change
takes the same lock as `up` and `down`, so the cluster cannot be removed meanwhile. The lock is not held while an outage
lasts.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from pushreduce.research.cluster.emulated import delay, large_packets, link_commands, namespaces, plan
from pushreduce.research.cluster.emulated.namespaces import SystemRefusalError
from pushreduce.research.cluster.emulated.plan import Cluster, UserError


@dataclass(frozen=True)
class Link:
    """The current state of one host's link."""

    rate: str
    """The rate in each direction, as it would be if time were not stretched."""
    is_cut: bool
    """Whether the link has an outage."""
    is_lossy: bool
    """Whether the link drops some packets."""


def present(cluster: Cluster) -> dict[str, Link]:
    """Returns the link of every host, as the kernel reports it."""
    queues = json.loads(namespaces.call(["tc", "-j", "-n", cluster.switch, "qdisc", "show"]))
    bytes_per_second = {queue["dev"]: queue["options"]["rate"] for queue in queues if queue["kind"] == "tbf"}
    lossy = {queue["dev"] for queue in queues if queue["kind"] == "clsact"}
    cut = cut_off(cluster)
    links = {}
    for host in cluster.hosts:
        rate = "unlimited"
        if host in bytes_per_second:
            rate = plan.rate_of(8 * bytes_per_second[host] * cluster.time_stretch)
        links[host] = Link(rate, host in cut, host in lossy)
    return links


def cut_off(cluster: Cluster) -> set[str]:
    """Returns the hosts that have an outage."""
    ports = json.loads(namespaces.call(["ip", "-j", "-n", cluster.switch, "link", "show"]))
    return set(cluster.hosts) - {port["ifname"] for port in ports if port.get("master") == plan.BRIDGE}


def change_rate(name: str, numbers: Sequence[int] | None, rate: str) -> Cluster:
    """Sets the rate of some hosts' links, or of all if `numbers` is None. Queued packets are sent at the new rate."""
    with namespaces.lock():
        cluster = namespaces.find(name)
        cluster.check_rate(rate)
        delay.check_rate(cluster, rate)
        links = present(cluster)
        for host in chosen_hosts(cluster, numbers):
            for command in plan.rate_commands(cluster, host, rate, shaped=links[host].rate != "unlimited"):
                namespaces.call(command)
            for command in large_packets.commands(cluster, host, rate):
                namespaces.call(command)
    return cluster


def change_loss(name: str, numbers: Sequence[int] | None, percent: float) -> None:
    """Sets the packet loss in each direction of some hosts' links, or of all if `numbers` is None."""
    with namespaces.lock():
        cluster = namespaces.find(name)
        links = present(cluster)
        for host in chosen_hosts(cluster, numbers):
            for command in link_commands.packet_loss_commands(
                cluster, host, percent, lossy=links[host].is_lossy
            ):
                namespaces.call(command)


def cut_for(name: str, numbers: Sequence[int] | None, seconds: float) -> None:
    """Cuts off some hosts, or all if `numbers` is None, and returns when the outage is over.

    An exception or a signal ends the outage early. If this process is killed, the outage still ends on time.

    Args:
        seconds: the duration, as it would be if time were not stretched.

    Raises:
        UserError: if one of the hosts is already cut off, or the cluster is taken down meanwhile.
    """
    with namespaces.lock():
        cluster = namespaces.find(name)
        hosts = chosen_hosts(cluster, numbers)
        links = present(cluster)
        if already := [host for host in hosts if links[host].is_cut]:
            raise UserError(f"{already[0]} of cluster {name} is cut off already: wait until that outage ends")
        joins = [plan.join_command(cluster, host) for host in hosts]
        # The timer is a separate process, so that the outage ends even if this one is killed. It starts when its input
        # is closed, after all hosts are cut off. Otherwise a short outage could end before the last host is cut off,
        # and that host would never be reconnected.
        timer = subprocess.Popen(
            plan.later_command(seconds * cluster.time_stretch, joins, cluster),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        assert timer.stdin is not None
        try:
            for host in hosts:
                namespaces.call(plan.cut_command(cluster, host))
            timer.stdin.close()
        except BaseException:
            _end_now(timer, joins)
            raise
    try:
        code = timer.wait()
    except BaseException:
        with namespaces.lock():
            if _is_up(cluster):
                _end_now(timer, joins)
        raise
    with namespaces.lock():
        if not _is_up(cluster):
            raise UserError(f"cluster {name} was taken down during the outage")
    if code != 0:
        raise SystemRefusalError(f"the end of the outage failed (exit code {code}): take cluster {name} down")


def chosen_hosts(cluster: Cluster, numbers: Sequence[int] | None) -> list[str]:
    """Returns the names of the hosts with these numbers, or of all if `numbers` is None."""
    for number in numbers or ():
        if not 0 <= number < cluster.num_hosts:
            raise UserError(f"--host {number}: cluster {cluster.name} has hosts 0 to {cluster.num_hosts - 1}")
    return [host for index, host in enumerate(cluster.hosts) if numbers is None or index in numbers]


def _is_up(cluster: Cluster) -> bool:
    with suppress(UserError):
        return namespaces.find(cluster.name) == cluster
    return False


def _end_now(timer: subprocess.Popen[bytes], joins: Sequence[list[str]]) -> None:
    for command in joins:
        namespaces.call(command)
    with suppress(ProcessLookupError):
        os.killpg(timer.pid, signal.SIGTERM)
    timer.wait()
