"""What an agent knows about another member of its worker group."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from pushreduce.run.directory.entries import is_within
from pushreduce.run.sharing.messages import Message, Probe, Seen


@dataclass(eq=False)
class Peer:
    """Another host."""

    index: int
    """Its position in the worker group."""
    label: str
    attempt_id: str
    send: Callable[[Message], None]
    disk: int
    """The first host that sees the same directory as this peer. It receives the files for all of them."""
    probes: deque[Probe] = field(default_factory=deque)
    answers: deque[Seen] = field(default_factory=deque)
    place: str = ""
    """The absolute path of its directory."""
    has_record: bool = False
    """Whether an unfinished job has left shared files on it."""
    common_folders: set[str] = field(default_factory=set)
    """The folders that it shares with this host anyway, as through NFS."""
    num_stages: int = 0
    """The number of stages of the start that it has finished."""
    undelivered: dict[str, int] = field(default_factory=dict)
    """The keys of this host's changes that it has yet to put in place, with the number of their commit."""
    num_committed: int = 0
    num_applied: int = 0
    is_pulling: bool = False
    """Whether it has needed large content since it has last applied a commit."""
    has_all: bool = False
    """Whether this host's script has ended, and the peer has all its changes."""
    has_ended: bool = False
    """Whether its script has ended, and this host has all its changes."""

    @property
    def shares_disk(self) -> bool:
        return "" in self.common_folders

    @property
    def is_receiver(self) -> bool:
        return self.disk == self.index and not self.shares_disk

    def wants(self, name: str) -> bool:
        """Returns whether it is to hear of a change. A host that puts nothing in place must still find conflicts."""
        return not any(folder and is_within(name, folder) for folder in self.common_folders)


def are_applied(commits: Mapping[Peer, int]) -> bool:
    """Returns whether each peer has applied the commit with its number."""
    return all(peer.num_applied >= number for peer, number in commits.items())
