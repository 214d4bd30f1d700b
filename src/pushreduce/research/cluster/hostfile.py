"""Reads and writes hostfiles, which list the hosts of a job and the number of ranks that each may run.

    # comment                      a comment may also end a line
    node01 slots=4 max_slots=8     Open MPI's syntax
    node02:2                       MPICH's syntax
    node03                         one slot for each such line, as PBS and LSF write it
    node[04-06,09],gpu1 slots=2    Slurm's ranges and lists, with that many slots on each host
    alice@node10:2                 the user that ssh logs in as, which user=alice gives too

This module imports neither MPI nor torch.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice, product
from pathlib import Path
from typing import NamedTuple

from pushreduce.settings.text_file import read_small_text

MAX_BYTES = 1 << 20
MAX_LINE_LENGTH = 10_000
MAX_NAMES = 1 << 16
"""The largest number of names in a file after its ranges are expanded. A repeated name counts each time."""
_TOO_MANY = (
    f"the file names more than {MAX_NAMES} hosts, which is the limit; correct the range or shorten the file"
)
_MAX_NAME_LENGTH = 255

# Neither a name nor a user can start with a hyphen or hold a character that means something to ssh, mpirun or a shell.
_WORD = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]*[A-Za-z0-9_])?")
_ITEM = re.compile(r"(?:(?P<user>[^@]*)@)?(?P<names>[^@:]+)(?::(?P<slots>.*))?")
_KEYS = {
    **dict.fromkeys(("slots", "cpu", "count"), "slots"),
    **dict.fromkeys(("max_slots", "slots_max"), "max_slots"),
    **dict.fromkeys(("user", "username", "user_name"), "user"),
    "ifhn": "ifhn",
}
"""The meaning of each key, by its spelling in lower case and with underscores."""


@dataclass(frozen=True)
class Host:
    """One host of a hostfile."""

    name: str
    slots: int
    line: int
    """The number of the first line that names it, starting at 1."""
    user: str | None = None
    """The user to log in as, or None to leave the choice to ssh."""

    @property
    def login(self) -> str:
        """The destination for ssh."""
        return f"{self.user}@{self.name}" if self.user else self.name


class _Entry(NamedTuple):
    """One mention of a host."""

    name: str
    user: str | None
    slots: int | None
    text: str
    """A line that says the same about this host alone, in the syntax that the user chose."""


def read_text(path: Path | str) -> str:
    """Returns the text of a hostfile. Raises ValueError if it cannot be read, is too large or is not text."""
    try:
        return read_small_text(path, max_bytes=MAX_BYTES)
    except OSError as error:
        raise ValueError(f"cannot read the hostfile {path}: {error.strerror}; correct the path") from error


def parse(text: str, path: str) -> list[Host]:
    """Returns the hosts of a hostfile, in the order in which they first appear.

    Raises:
        ValueError: if the file is invalid. The one-line message starts with `path:line:` and gives the remedy.
    """
    hosts: dict[str, Host] = {}
    with_total: set[str] = set()
    num_names = 0
    for number, line in enumerate(text.splitlines(), start=1):
        try:
            for entry in _entries(line):
                if (num_names := num_names + 1) > MAX_NAMES:
                    raise ValueError(_TOO_MANY)
                key = entry.name.lower()  # Host names ignore case.
                if entry.slots is not None:
                    with_total.add(key)
                if key in hosts:
                    hosts[key] = _with_another_slot(hosts[key], entry, has_total=key in with_total)
                else:
                    hosts[key] = Host(entry.name, entry.slots or 1, number, entry.user)
        except ValueError as error:
            raise ValueError(f"{path}:{number}: {error}") from error
    if not hosts:
        raise ValueError(f"{path}: names no host; write a line such as `node01 slots=4`")
    return list(hosts.values())


def host_list(hosts: list[Host]) -> str:
    """Formats the hosts as `node01:4,node02:2`, which MPICH's `-hosts` and Open MPI's `--host` both accept.

    The list has no users. `for_mpirun` has them.
    """
    return ",".join(f"{host.name}:{host.slots}" for host in hosts)


def for_mpirun(hosts: Sequence[Host], *, is_open_mpi: bool) -> str:
    """Returns a hostfile in the syntax of Open MPI's mpirun or of MPICH's.

    Raises:
        ValueError: if Open MPI cannot read the name of a user.
    """
    if is_open_mpi:
        for host in hosts:
            if host.user and ("." in host.user or host.user.startswith("_")):
                raise ValueError(
                    f"host {host.name} (line {host.line}): Open MPI cannot read the user name {host.user}; remove "
                    "it from the hostfile, and set User for the host in ~/.ssh/config"
                )
        return "".join(f"{host.login} slots={host.slots}\n" for host in hosts)
    return "".join(f"{host.name}:{host.slots}{f' user={host.user}' if host.user else ''}\n" for host in hosts)


def lines_of(hosts: Sequence[Host], lines: Sequence[str]) -> list[str]:
    """Returns the lines of a valid hostfile, reduced to `hosts`.

    They keep the user's syntax, because launchers differ in the one that they read. Only ranges and lists are expanded.
    """
    names = {host.name.lower() for host in hosts}
    return [entry.text for line in lines for entry in _entries(line) if entry.name.lower() in names]


def _with_another_slot(host: Host, entry: _Entry, *, has_total: bool) -> Host:
    if has_total:  # MPICH would add the numbers, and Open MPI refuses them.
        raise ValueError(
            f"{host.name} is already named on line {host.line}; give its total slots there, or write its bare name "
            "once for each slot"
        )
    if entry.user != host.user:
        raise ValueError(
            f"{host.name} has another user on line {host.line}; give the same user on both lines"
        )
    return replace(host, slots=host.slots + 1)


def _entries(raw_line: str) -> Iterator[_Entry]:
    # Files that were joined with cat can have a byte-order mark on any line.
    line = raw_line.split("#", 1)[0].lstrip("\ufeff").strip()
    if not line:
        return
    if len(line) > MAX_LINE_LENGTH:
        raise ValueError(f"the line exceeds the limit of {MAX_LINE_LENGTH} characters; split it")
    not_a_host = ValueError(f"{_quoted(line)} is not a host; write `node01 slots=4` or `node01:4`")
    first, *words = re.sub(r" ?([=,:]) ?", r"\1", " ".join(line.split())).split(" ")
    if len(words) == 1 and words[0].isdecimal():
        options = {"slots": words[0]}
    elif all("=" in word for word in words):
        options = _options(words)
    else:
        raise not_a_host
    if "[" in re.sub(r"\[[^][]*\]", "", first):
        raise ValueError(f"{_quoted(first)} has a bracket that is not closed; write `node[01-04,07]`")
    for item in re.finditer(r"(?:[^,[]|\[[^]]*\])+", first):
        if (match := _ITEM.fullmatch(item[0])) is None:
            raise not_a_host
        user = _one_value("user", match["user"], options)
        if user is not None and not _WORD.fullmatch(user):
            raise ValueError(
                f"{_quoted(user)} is not a plain user name; set User for the host in ~/.ssh/config"
            )
        slots = _slots(_one_value("slots", match["slots"], options), options.get("max_slots"))
        before = item[0][: match.start("names")]
        after = item[0][match.end("names") :]
        for name in _expanded(match["names"]):
            if len(name) > _MAX_NAME_LENGTH or not _WORD.fullmatch(name):
                raise not_a_host
            if name.isdecimal():  # In `node01,4`, it could mean slots or the host node4.
                raise ValueError(
                    f"{_quoted(line)} has the number {name} in place of a host's name; write `node01:4` for slots, or "
                    "`node[01,04]` for several hosts"
                )
            if options.get("ifhn", name).lower() != name.lower():
                raise ValueError(
                    f"mpirun cannot send the messages of {name} through another address, as ifhn= asks; remove it, "
                    "and name the interface in HYDRA_IFACE and UCX_NET_DEVICES (MPICH) or "
                    "OMPI_MCA_btl_tcp_if_include (Open MPI)"
                )
            yield _Entry(name, user, slots, " ".join([before + name + after, *words]))


def _options(words: Sequence[str]) -> dict[str, str]:
    """Returns the values of the words `key=value`, by the meaning of their keys."""
    options: dict[str, str] = {}
    for word in words:
        key, _, value = word.partition("=")
        meaning = _KEYS.get(key.lower().replace("-", "_"))
        if key.lower() == "port":
            raise ValueError("port= is not supported; set Port for the host in ~/.ssh/config")
        if meaning is None:
            raise ValueError(
                f"{_quoted(key)} is not a known key; remove it, or use slots=, max_slots= or user="
            )
        options[meaning] = _one_value(meaning, value, options) or ""
    return options


def _one_value(key: str, value: str | None, options: dict[str, str]) -> str | None:
    """Returns `value` or else the option `key`, and refuses a contradiction between the two."""
    if value is not None and options.get(key, value) != value:
        raise ValueError(f"{key} is given as both {_quoted(value)} and {_quoted(options[key])}; keep one")
    return options.get(key, value)


def _slots(given: str | None, most: str | None) -> int | None:
    """Returns the number of slots, if the line gives one. As in Open MPI, max_slots alone gives it too."""
    numbers = []
    for word in (given, most):
        if word is not None:
            if not re.fullmatch("[0-9]{1,9}", word) or int(word) < 1:
                raise ValueError(f"{_quoted(word)} slots is not valid; give a whole number of at least 1")
            numbers.append(int(word))
    if numbers != sorted(numbers):
        raise ValueError(f"{given} slots are more than max_slots={most}; correct one of them")
    return numbers[0] if numbers else None


def _expanded(pattern: str) -> Iterator[str]:
    """Yields the names that a pattern such as `rack[1-2]node[01-04,07]` stands for, in Slurm's order."""
    parts = []
    num_names = 1
    for index, part in enumerate(re.split(r"\[([^][]*)\]", pattern)):
        parts.append(list(islice(_numbers(part), MAX_NAMES + 1)) if index % 2 else [part])
        if (num_names := num_names * len(parts[-1])) > MAX_NAMES:
            raise ValueError(_TOO_MANY)
    return map("".join, product(*parts))


def _numbers(ranges: str) -> Iterator[str]:
    """Yields the numbers of `01-04,07`. The first number of a range sets the least number of digits."""
    for span in ranges.split(","):
        match = re.fullmatch("([0-9]{1,18})(?:-([0-9]{1,18}))?", span)
        if match is None or int(match[2] or match[1]) < int(match[1]):
            raise ValueError(f"{_quoted(span)} is not a rising range of numbers; write `node[01-04,07]`")
        for number in range(int(match[1]), int(match[2] or match[1]) + 1):
            yield str(number).zfill(len(match[1]))


def _quoted(text: str) -> str:
    """Returns the start of `text` in quotes, with escapes that make invisible and look-alike characters stand out."""
    return ascii(text if len(text) <= 80 else text[:80] + "...")
