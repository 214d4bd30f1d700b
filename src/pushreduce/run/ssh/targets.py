"""Reads the list of `--ssh`, and the options that say what each host gets."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from pushreduce.communication.interface.errors import UsageError
from pushreduce.settings.error_text import listed

LOCALHOST = "localhost"
DEFAULT_PYTHON = "python3"
DEFAULT_DIRECTORY = "~/.pushreduce-jobs"
MAX_TARGETS = 16
# No part may begin with a dash, which ssh would take for an option.
_ENTRY = re.compile(
    r"(?:(?P<user>\w[\w.@+-]*)@)?(?:\[(?P<v6>[0-9A-Fa-f:.]+)\]|(?P<name>\w[\w.-]*))(?::(?P<port>[0-9]{1,5}))?",
    re.ASCII,
)
_VARIABLE = re.compile(r"(?P<name>[A-Za-z_]\w*)(?:=(?P<value>.*))?", re.ASCII | re.DOTALL)
_MAX_ENTRY_LENGTH = 255
_EXAMPLE = "as in localhost,root@rented:22022,office"


@dataclass(frozen=True)
class Target:
    """One entry of the list."""

    entry: str
    """The entry as the user has written it."""
    label: str
    """The host's name in messages. It is the whole entry if two have the same `name`."""
    name: str
    user: str | None
    port: str | None
    python: str = DEFAULT_PYTHON
    directory: str = DEFAULT_DIRECTORY
    outside_port: int | None = None
    """The port at which other hosts reach the agent, if a provider maps the agent's port to another number."""
    variables: Mapping[str, str] = field(default_factory=dict, repr=False, hash=False)
    """The variables that the user has named for this host or for all. They may hold secrets."""

    @property
    def is_local(self) -> bool:
        """Whether this entry is the terminal's own machine, which needs no ssh. With a user or a port, it is not."""
        return self.entry == LOCALHOST

    @property
    def ssh_words(self) -> list[str]:
        """The arguments with which ssh reaches the host."""
        port = ["-p", self.port] if self.port else []
        return [*port, f"{self.user}@{self.name}" if self.user else self.name]


class Variable(NamedTuple):
    """One value of `--env`."""

    entries: list[str]
    """The hosts that it names. Without any, it is for all."""
    name: str
    value: str
    without_value: str
    """What the user has typed, up to the end of the name."""


def parse_targets(
    text: str,
    pythons: Sequence[str] = (),
    directories: Sequence[str] = (),
    ports: Sequence[str] = (),
    variables: Sequence[str] = (),
) -> list[Target]:
    """Returns the hosts with `localhost` first, so that it has the results. It raises UsageError for a mistake.

    Args:
        pythons, directories, ports, variables: The values of `--python`, `--remote-dir`, `--port` and `--env`.
    """
    entries = [entry.strip() for entry in text.split(",")]
    if "" in entries:
        raise UsageError(f"the list of --ssh has an empty entry: write it without spaces, {_EXAMPLE}")
    if len(entries) > MAX_TARGETS:
        raise UsageError(f"--ssh lists {len(entries)} hosts: list at most {MAX_TARGETS}, or use --hosts")
    targets = sorted(map(_target_of, entries), key=lambda target: not target.is_local)
    if twice := [entry for entry in entries if entries.count(entry) > 1]:
        raise UsageError(
            f"{twice[0]} is twice in the list of --ssh: list it once, and each GPU gets a process"
        )
    names = [target.name for target in targets]
    python_of = _by_entry("--python", pythons, targets, DEFAULT_PYTHON)
    directory_of = _by_entry("--remote-dir", directories, targets, DEFAULT_DIRECTORY)
    if any(os.pathsep in folder for folder in directory_of.values()):
        raise UsageError(
            "Python cannot import from a path with a colon: write --remote-dir as HOST=PATH or PATH"
        )
    port_of = _outside_ports(ports, targets)
    parsed = [parse_variable(text, targets) for text in variables]
    for_all = {variable.name: variable.value for variable in parsed if not variable.entries}
    return [
        replace(
            target,
            label=target.name if names.count(target.name) == 1 else target.entry,
            python=python_of[target.entry],
            directory=directory_of[target.entry],
            outside_port=port_of.get(target.entry),
            variables=for_all | {own.name: own.value for own in parsed if target.entry in own.entries},
        )
        for target in targets
    ]


def _target_of(entry: str) -> Target:
    found = _ENTRY.fullmatch(entry) if len(entry) <= _MAX_ENTRY_LENGTH else None
    if found is None or not 0 < int(found["port"] or 22) < 2**16:
        raise UsageError(
            f"{entry[:80]!a} in --ssh is not [USER@]HOST[:PORT]: write the list {_EXAMPLE}, and put ssh's other "
            "options into ~/.ssh/config"
        )
    return Target(entry, entry, found["v6"] or found["name"], found["user"], found["port"])


def _by_entry(option: str, values: Sequence[str], targets: Sequence[Target], default: str) -> dict[str, str]:
    """Returns each host's path from values of the form [HOST=]PATH. A value with a host precedes one without."""
    named: dict[str, str] = {}
    for value in values:
        host, separator, path = value.partition("=")
        if not separator or "/" in host:
            default = path = value
        else:
            named.update(dict.fromkeys(_remote_entries(option, host, targets), path))
        if not path:
            raise UsageError(f"{option} has an empty path: write it as HOST=PATH or PATH")
    return {target.entry: named.get(target.entry, default) for target in targets}


def _entries_named(host: str, targets: Sequence[Target]) -> list[str]:
    """Returns the entry that equals `host`, or else all entries with that name."""
    exact = [target.entry for target in targets if target.entry == host]
    return exact or [target.entry for target in targets if target.name == host]


def _remote_entries(option: str, host: str, targets: Sequence[Target]) -> list[str]:
    """Returns the entries that an option means by `host`, or raises UsageError if ssh reaches none of them."""
    remote = [target for target in targets if not target.is_local]
    if entries := [target.entry for target in remote if host in (target.entry, target.name)]:
        return entries
    remedy = f"name {listed((target.entry for target in remote), 'or')}" if remote else "remove it"
    raise UsageError(f"{option} names {host[:80]!a}, which is not reached by ssh: {remedy}")


def _outside_ports(values: Sequence[str], targets: Sequence[Target]) -> dict[str, int]:
    """Returns the ports that values of the form HOST=PORT give, by the hosts' entries."""
    ports: dict[str, int] = {}
    for value in values:
        host, _, port = value.partition("=")
        if not (re.fullmatch("[0-9]{1,5}", port) and 0 < int(port) < 2**16):
            raise UsageError(
                f"--port is {value[:80]!a}: write it as HOST=PORT, such as rented=40123. The port of ssh belongs "
                "in the list of --ssh"
            )
        ports.update(dict.fromkeys(_remote_entries("--port", host, targets), int(port)))
    return ports


def parse_variable(text: str, targets: Sequence[Target]) -> Variable:
    """Returns the meaning of [HOST=]NAME[=VALUE], or raises UsageError. No error shows the value."""
    host, _, rest = text.partition("=")
    entries = _entries_named(host, targets) if _VARIABLE.fullmatch(rest) else []
    found = _VARIABLE.fullmatch(rest if entries else text)
    if found is None:
        raise UsageError("--env takes one [HOST=]NAME[=VALUE]: give it once for each variable")
    name = found["name"]
    value = _own_value(name) if found["value"] is None else found["value"]
    return Variable(entries, name, value, without_value=f"{host}={name}" if entries else name)


def warning_about_variable(text: str, targets: Sequence[Target]) -> str:
    """Returns a warning if a value of `--env` looks like one for a mistyped host, or ""."""
    host, _, rest = text.partition("=")
    if _entries_named(host, targets) or host.isupper() or not re.match("[A-Z][A-Z0-9_]+=", rest):
        return ""
    return (
        f"warning: --env sets the variable {host} on all hosts. If you mean one host, stop the job and name "
        f"{listed((target.entry for target in targets), 'or')}"
    )


def _own_value(name: str) -> str:
    """Returns a variable's value on this machine, or raises UsageError. `hf auth login` keeps HF_TOKEN in a file."""
    if name in os.environ:
        return os.environ[name]
    if name != "HF_TOKEN":
        raise UsageError(f"--env names {name}, which is not set here: export it first")
    caches = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    hub_home = os.environ.get("HF_HOME", f"{caches}/huggingface")
    token_file = os.environ.get("HF_TOKEN_PATH", f"{hub_home}/token")
    with suppress(OSError, UnicodeError):
        if token := Path(token_file).expanduser().read_text().strip():
            return token
    raise UsageError("--env names HF_TOKEN, which is not set here: export it, or run `hf auth login` first")
