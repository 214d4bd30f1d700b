"""Reads and writes hostfiles, which list the hosts of a job and the number of ranks that each may run.

    # comment              a comment may also end a line
    node01 slots=4         Open MPI's syntax
    node02:2               MPICH's syntax
    node03                 one slot

This module imports neither MPI nor torch.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

_NAME = r"(?P<name>[A-Za-z0-9_](?:[A-Za-z0-9_.-]*[A-Za-z0-9_])?)"
_LINE = re.compile(rf"{_NAME}(?::(?P<colon>\S*)|\s+slots\s*=\s*(?P<slots>\S*))?")


@dataclass(frozen=True)
class Host:
    """One line of a hostfile."""

    name: str
    slots: int
    line: int
    """The line number, starting at 1."""


def parse(text: str, path: str) -> list[Host]:
    """Returns the hosts of a hostfile, in order.

    Raises:
        ValueError: if the file is invalid. The one-line message starts with `path:line:` and gives the remedy.
    """
    hosts: list[Host] = []
    for number, raw_line in enumerate(text.splitlines(), start=1):
        line = raw_line.split("#", 1)[0].strip()
        if not line:
            continue
        match = _LINE.fullmatch(line)
        if match is None:
            raise ValueError(f"{path}:{number}: {line!r} is not a host; write `node01 slots=4` or `node01:4`")
        given = match["colon"] if match["colon"] is not None else match["slots"]
        slots = 1 if given is None else int(given) if re.fullmatch("[0-9]+", given) else 0
        if slots < 1:
            raise ValueError(
                f"{path}:{number}: {given!r} slots is not valid; give a whole number of at least 1"
            )
        for other in hosts:
            if other.name == match["name"]:
                raise ValueError(
                    f"{path}:{number}: {other.name} is already named on line {other.line}; give its total slots there"
                )
        hosts.append(Host(match["name"], slots, number))
    if not hosts:
        raise ValueError(f"{path}: names no host; write a line such as `node01 slots=4`")
    return hosts


def host_list(hosts: list[Host]) -> str:
    """Formats the hosts as `node01:4,node02:2`, which MPICH's `-hosts` and Open MPI's `--host` both accept."""
    return ",".join(f"{host.name}:{host.slots}" for host in hosts)
