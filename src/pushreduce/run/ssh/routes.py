"""Finds out which hosts can call each other, and joins the others through the terminal's ssh connections.

Two hosts without a direct link use a third that has one to both, as they do with `--hosts`. Only if there is none does
the later host get a port on its loopback, which leads through the terminal to the earlier host's agent.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

from pushreduce.communication.encrypted.addresses import ALL_INTERFACES, DEFAULT_PORT, Address, Place
from pushreduce.run.ssh.connection import refusal_of_tunnels
from pushreduce.run.ssh.host import Host, on_all
from pushreduce.settings.error_text import listed

_LOOPBACK = "127.0.0.1"
_MIN_PROBE_SECONDS = 0.5
_PROBE_ROUND_TRIPS = 6
"""A probe takes two round trips and a look-up, and two hosts may be twice as far apart as each is from the terminal."""
_TUNNEL_PROBE_SECONDS = 20.0


class Call(NamedTuple):
    """A link between two agents, with the direction in which it is made."""

    caller: Host
    callee: Host


def needed_tunnels(hosts: Sequence[Host], direct: Collection[Call]) -> list[Call]:
    """Returns a call for each pair of these hosts that has neither a direct link nor a common neighbour among them."""
    neighbours: dict[Host, set[Host]] = {host: {host} for host in hosts}
    for caller, callee in direct:
        if caller in hosts and callee in hosts:
            neighbours[caller].add(callee)
            neighbours[callee].add(caller)
    pairs = combinations(hosts, 2)
    return [Call(later, earlier) for earlier, later in pairs if not neighbours[earlier] & neighbours[later]]


class Routes:
    """The ways between all hosts. The constructor finds and tests them, or raises HostError."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self._hosts = hosts
        self._tokens = {host: secrets.token_hex(8) for host in hosts}
        self._ports: dict[Host, int] = {}
        self._names: dict[Host, str] = {}
        self._probe_seconds = max(
            _MIN_PROBE_SECONDS, _PROBE_ROUND_TRIPS * max(on_all(hosts, self._reserve_port))
        )
        self._direct: dict[Call, Address] = {}
        self._reached: set[Host] = set()
        """The hosts that some other host can call, even if their link is made in the other direction."""
        for found in on_all(hosts, self._probe_from):
            for call, address in found.items():
                self._reached.add(call.callee)
                if Call(call.callee, call.caller) not in self._direct:
                    self._direct[call] = address
        self._tunnels = needed_tunnels(hosts, self._direct)
        self._entries: dict[Call, Address] = {}
        """The address of each tunnel on its caller."""
        on_all(hosts, self.open_tunnels)
        on_all(hosts, self._test_tunnels)

    def _reserve_port(self, host: Host) -> float:
        """Reserves the port of a host's agent, and returns the request's round-trip time."""
        if not host.target.is_local:
            self._names[host] = host.connection.host_name()
        began_at = time.monotonic()
        self._ports[host] = host.connection.ask("reserve_port", DEFAULT_PORT, self._tokens[host])
        return time.monotonic() - began_at

    def _probe_from(self, caller: Host) -> dict[Call, Address]:
        """Returns the calls that a host can make. It prefers a callee's own port, which a private network reaches."""
        own_ports = {host: self._ports[host] for host in self._hosts if host is not caller}
        outside_ports = {host: port for host in own_ports if (port := host.target.outside_port)}
        return self._probe(caller, outside_ports) | self._probe(caller, own_ports)

    def _probe(self, caller: Host, ports: Mapping[Host, int]) -> dict[Call, Address]:
        candidates = [
            (name, port, self._tokens[callee])
            for callee, port in ports.items()
            for name in self._names_to_try(Call(caller, callee))
        ]
        ips = caller.connection.ask("probe", candidates, self._probe_seconds)
        return {
            Call(caller, callee): Address(ips[self._tokens[callee]], port)
            for callee, port in ports.items()
            if self._tokens[callee] in ips
        }

    def _names_to_try(self, call: Call) -> set[str]:
        if call.callee.target.is_local:
            return {call.caller.facts.terminal_ip} - {""}
        return {self._names[call.callee], call.callee.facts.own_ip} - {""}

    def open_tunnels(self, host: Host) -> None:
        """Adds a host's halves of its tunnels to its connection. A new connection needs that again."""
        if not host.target.is_local and any(tunnel.callee is host for tunnel in self._tunnels):
            host.connection.forward_to_host(self._ports[host])
        for call in self._tunnels_from(host):
            if call.callee.target.is_local:
                destination = f"{_LOOPBACK}:{self._ports[call.callee]}"
            else:
                destination = str(call.callee.connection.tunnel_entry)
            self._entries[call] = Address(_LOOPBACK, host.connection.forward_from_host(destination))

    def _test_tunnels(self, host: Host) -> None:
        """Calls through each of a host's tunnels, because a server refuses the far half only when it is used."""
        calls = self._tunnels_from(host)
        candidates = [(*self._entries[call], self._tokens[call.callee]) for call in calls]
        answered = host.connection.ask("probe", candidates, _TUNNEL_PROBE_SECONDS)
        for _, callee in calls:
            if self._tokens[callee] not in answered:
                raise refusal_of_tunnels(host.target if callee.target.is_local else callee.target)

    def _tunnels_from(self, host: Host) -> list[Call]:
        return [tunnel for tunnel in self._tunnels if tunnel.caller is host]

    def place_of(self, host: Host) -> Place:
        """Returns where a host's agent listens. That is on loopback unless another host calls it directly."""
        is_called = any(call.callee is host for call in self._direct)
        address = Address(ALL_INTERFACES if is_called else _LOOPBACK, self._ports[host])
        return Place(host.label, address, [host.label for host in self._hosts])

    def calls_of(self, host: Host) -> list[Address]:
        """Returns the addresses that a host's agent calls."""
        return [address for call, address in (self._direct | self._entries).items() if call.caller is host]

    def warning(self) -> str:
        """Returns a line about a detour through the terminal's machine and about useless outside ports, or ""."""
        detours = needed_tunnels([host for host in self._hosts if not host.target.is_local], self._direct)
        labels = [host.label for host in self._hosts if any(host in call for call in detours)]
        unreached = [host for host in self._hosts if host.target.outside_port and host not in self._reached]
        remedies = [self._about_outside_port(host) for host in unreached] if self._tunnels else []
        if not labels:
            return ". Also, ".join(remedies)
        detour = (
            f"the traffic between {listed(labels, 'and')} passes through this machine, and is no faster than its "
            "upload"
        )
        if remedies:
            return f"{detour}, because {'. Also, '.join(remedies)}"
        return (
            f"{detour}. To avoid that, open port {DEFAULT_PORT} on one of them. If its provider maps that port to "
            f"another number, name the number as in `--port {labels[0]}=40123`"
        )

    def _about_outside_port(self, host: Host) -> str:
        """Returns the cause and the remedy for a host that nobody has reached at its outside port."""
        if self._ports[host] != DEFAULT_PORT:
            return f"--port has no effect while another program has port {DEFAULT_PORT} on {host.label}: end that"
        outside = Address(self._names[host], host.target.outside_port or DEFAULT_PORT)
        return (
            f"no host reaches {host.label} at {outside.text}: give --port the number to which its provider maps "
            f"TCP port {DEFAULT_PORT}"
        )
