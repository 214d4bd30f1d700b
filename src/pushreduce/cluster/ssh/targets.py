"""Reads the list of `--ssh`, and the options that say what each host gets."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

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

    @property
    def is_local(self) -> bool:
        """Whether this entry is the terminal's own machine, which needs no ssh. With a user or a port, it is not."""
        return self.entry == LOCALHOST

    @property
    def ssh_words(self) -> list[str]:
        """The arguments with which ssh reaches the host."""
        port = ["-p", self.port] if self.port else []
        return [*port, f"{self.user}@{self.name}" if self.user else self.name]


def parse_targets(text: str, pythons: Sequence[str] = (), directories: Sequence[str] = ()) -> list[Target]:
    """Returns the hosts with `localhost` first, so that it has the results. It raises UsageError for a mistake.

    Args:
        pythons, directories: The values of `--python` and `--remote-dir`.
    """
    entries = [each.strip() for each in text.split(",")]
    if "" in entries:
        raise UsageError(f"the list of --ssh has an empty entry: write it without spaces, {_EXAMPLE}")
    if len(entries) > MAX_TARGETS:
        raise UsageError(f"--ssh lists {len(entries)} hosts: list at most {MAX_TARGETS}, or use --hosts")
    targets = sorted(map(_target_of, entries), key=lambda each: not each.is_local)
    if twice := [each for each in entries if entries.count(each) > 1]:
        raise UsageError(
            f"{twice[0]} is twice in the list of --ssh: list it once, and each GPU gets a process"
        )
    names = [each.name for each in targets]
    python_of = _by_entry("--python", pythons, targets, DEFAULT_PYTHON)
    directory_of = _by_entry("--remote-dir", directories, targets, DEFAULT_DIRECTORY)
    if any(os.pathsep in each for each in directory_of.values()):
        raise UsageError(
            "Python cannot import from a path with a colon: write --remote-dir as HOST=PATH or PATH"
        )
    return [
        replace(
            each,
            label=each.name if names.count(each.name) == 1 else each.entry,
            python=python_of[each.entry],
            directory=directory_of[each.entry],
        )
        for each in targets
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
    remote = [each for each in targets if not each.is_local]
    named: dict[str, str] = {}
    for value in values:
        host, separator, path = value.partition("=")
        if not separator or "/" in host:
            default = path = value
        elif meant := [each.entry for each in remote if host in (each.entry, each.name)]:
            named.update(dict.fromkeys(meant, path))
        else:
            remedy = f"name {listed((each.entry for each in remote), 'or')}" if remote else "remove it"
            raise UsageError(f"{option} names {host[:80]!a}, which is not reached by ssh: {remedy}")
        if not path:
            raise UsageError(f"{option} has an empty path: write it as HOST=PATH or PATH")
    return {each.entry: named.get(each.entry, default) for each in targets}


def named_variables(values: Sequence[str]) -> dict[str, str]:
    """Returns the variables that the values of `--env` name, or raises UsageError."""
    variables = {}
    for each in values:
        name, has_value, value = each.partition("=")
        if not (name.isascii() and name.isidentifier()):
            raise UsageError("--env takes one NAME or NAME=VALUE: give it once for each variable")
        if not has_value and name not in os.environ:
            raise UsageError(f"--env names {name}, which is not set here: export it first")
        variables[name] = value if has_value else os.environ[name]
    return variables
