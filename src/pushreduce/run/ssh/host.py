"""What the terminal knows about one host."""

from __future__ import annotations

import posixpath
import signal
import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import msgspec

from pushreduce.communication.encrypted.addresses import Address
from pushreduce.run.ssh.connection import Connection
from pushreduce.run.ssh.helper.files import Stamp
from pushreduce.run.ssh.helper.server import WORK
from pushreduce.run.ssh.ledger import Ledger, Record
from pushreduce.run.ssh.messages import Lease, Poll, Report
from pushreduce.run.ssh.targets import MAX_TARGETS, Target


class HostFacts(msgspec.Struct, frozen=True):
    """What a helper says about its host."""

    folder: str
    """The absolute path of the job's folder."""
    python: str
    python_version: str
    versions: dict[str, str]
    """The version of each package of that Python."""
    own_ip: str
    """The host's address in its own network."""
    terminal_ip: str
    """The terminal's address as the host sees it."""


class Host:
    """One entry of the list during one start. See `Connection` for `private`."""

    facts: HostFacts

    def __init__(self, target: Target, ledger: Ledger, private: Path) -> None:
        self.target = target
        self.label = target.label
        self.folder = ledger.folder_on(target)
        """The job's folder on the host, as the ledger knows it. `assign_folders` may change its last part."""
        self.connection = Connection(target, self.folder, private)
        self._records = ledger.records
        self.is_connected = False
        self.report = Report()
        """The last report of the host's agent. Until that has started, it is from an earlier start."""

    @property
    def record(self) -> Record:
        return self._records.setdefault(self.folder, Record())

    def connect(self, *, may_ask: bool = False) -> None:
        self.connection.open(may_ask=may_ask)
        self.enter(self.folder)
        self.is_connected = True

    def enter(self, folder: str) -> None:
        """Lets the helper work in `folder`, which lies beside the present one."""
        self.folder = folder
        self.connection.ask("enter", posixpath.basename(folder))
        self.facts = msgspec.convert(self.connection.ask("describe"), HostFacts)

    def stamps(self, part: str) -> dict[str, Stamp]:
        """Returns the files in a subfolder of the job's folder, by their relative paths."""
        return msgspec.convert(self.connection.ask("stamps", part), dict[str, Stamp])

    def place_of(self, name: str = "") -> str:
        """Names a path on the host as scp does. A relative one is in the working directory."""
        *_, login = self.target.ssh_words
        path = posixpath.normpath(posixpath.join(self.facts.folder, WORK, name))
        return f"{login}:{path} (port {self.target.port})" if self.target.port else f"{login}:{path}"

    def poll(self, calls: list[Address] | None, signals: Sequence[int], offsets: Mapping[str, int]) -> Poll:
        """Renews the agent's `Lease`, and returns its news."""
        lease = Lease(time.time(), calls, len(signals), is_ctrl_c=signal.SIGINT in signals[:1])
        return msgspec.convert(self.connection.ask("poll", msgspec.to_builtins(lease), offsets), Poll)


def assign_folders(hosts: Sequence[Host], known: Container[str]) -> None:
    """Gives each connected host a folder of its own. One that it has used before is found under any address.

    Args:
        known: The folders that earlier starts have used.
    """
    used: dict[Host, list[str]] = {}
    for host in hosts:
        parent = posixpath.dirname(host.folder)
        folders = (f"{parent}/{name}" for name in host.connection.ask("used_folders"))
        used[host] = [folder for folder in folders if folder in known]
    # Hosts that share their home see each other's folders, so each first gets the one with its own name.
    wishes = [(host, host.folder) for host in hosts if host.folder in used[host]]
    wishes += [(host, folder) for host in hosts for folder in used[host]]
    wishes += [(host, host.folder) for host in hosts]
    wishes += [(host, f"{host.folder}-{number}") for host in hosts for number in range(2, len(hosts) + 1)]
    assigned: dict[Host, str] = {}
    for host, folder in wishes:
        if host not in assigned and folder not in assigned.values():
            assigned[host] = folder
    for host, folder in assigned.items():
        if folder != host.folder:
            host.enter(folder)


def on_all[T](hosts: Iterable[Host], work: Callable[[Host], T]) -> list[T]:
    """Does some work for all hosts at once, and returns the results in their order.

    It raises the first error at once. The other threads end when the caller closes the connections.
    """
    pool = ThreadPoolExecutor(MAX_TARGETS)
    futures = [pool.submit(work, host) for host in hosts]
    pool.shutdown(wait=False)
    for future in as_completed(futures):
        future.result()
    return [future.result() for future in futures]
