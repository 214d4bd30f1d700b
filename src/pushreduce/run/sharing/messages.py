"""What the agents tell each other about their directory. Names are bytes, because a file's need not be UTF-8."""

from __future__ import annotations

import os
from typing import Annotated, Literal

from msgspec import Meta, Struct

from pushreduce.communication.interface.peer_messages import Count

CHUNK_BYTES = 1 << 18
EARLIER = -1
"""The epoch of the changes that an earlier start of the script has made."""

Kind = Literal["file", "folder", "link", "deleted", "cleared", "open", "withheld"]
"""What has become of a name.

A folder that has gone is "cleared", with all that it held. A file is "open" if it has changed while it was read or
copied, which withdraws that version. It is "withheld" if it has changed, but may hold credentials.
"""


class Change(Struct, frozen=True, omit_defaults=True):
    """The new state of one name."""

    path: bytes
    kind: Kind
    epoch: Annotated[int, Meta(ge=EARLIER)]
    """The number of calls over all ranks that came before the change."""
    follows: Annotated[int, Meta(ge=EARLIER)] = EARLIER
    """The last epoch whose versions by other hosts this one replaces."""
    replaces: bytes = b""
    """The digest that the name had before its writer's changes in this epoch, or when another host's last arrived."""
    modified_ns: Annotated[int, Meta(ge=-(1 << 62), le=1 << 62)] = 0
    """The time of the change, by the clock of the host that has made it."""
    size: Count = 0
    mode: Count = 0
    digest: bytes = b""
    """The SHA-256 of a file's content, or the path in the directory to which a link leads."""
    former_path: bytes = b""
    """The path that the file had before, unless it is new. It equals `path` if the file has changed in place."""
    checkpoint: bytes = b""
    """The folder that the script has made for a file and others in one saving, if any."""
    base: bytes = b""
    """The digest of the last version, if the file has only grown since."""
    tail: bytes = b""
    """What follows that version, or without one the whole content, if it is short."""
    is_partial: bool = False
    """Whether it continues a version that lacks what another host has written, as the lines of a common log do."""

    @property
    def name(self) -> str:
        return os.fsdecode(self.path)

    @property
    def key(self) -> str:
        """The key under which a later change replaces this one."""
        return key_of(self.name, self.kind)


def key_of(name: str, kind: str) -> str:
    """Returns a change's key. What a folder holds has its own, because a new folder does not undo a clearing."""
    return f"{name}/" if kind in ("cleared", "saving", "saved") else name


class Probe(Struct, frozen=True, tag=True):
    """The sender has put a file with its attempt's ID into the directory, and into each mount below it."""

    folders: list[bytes]
    has_record: bool
    place: bytes
    """The absolute path of the sender's directory."""


class Seen(Struct, frozen=True, tag=True):
    """The folders of a `Probe` in which the sender sees that file, and which the two hosts therefore share."""

    folders: list[bytes]


class Reached(Struct, frozen=True, tag=True):
    """The sender has finished its next stage of the start, and all have its changes."""

    disk: Count
    """The first host that sees the same directory as the sender."""


class Changes(Struct, frozen=True, tag=True):
    changes: list[Change]


class Commit(Struct, frozen=True, tag=True):
    """Asks for the changes so far to be put in place, once the receiver's ranks have reached the call `call`."""

    number: Count
    call: Count


class Applied(Struct, frozen=True, tag=True):
    """The changes up to a `Commit` are in place."""

    number: Count


class Pull(Struct, frozen=True, tag=True):
    """Asks for one chunk of the content with a digest, which the host at the position `writer` has announced."""

    writer: Count
    number: Count
    digest: bytes
    offset: Count


class Chunk(Struct, frozen=True, tag=True):
    """Answers a `Pull`. It is empty if the sender does not have that content."""

    writer: Count
    number: Count
    data: bytes


class Line(Struct, frozen=True, tag=True):
    """A line for the user, who may be watching either host."""

    text: Annotated[str, Meta(max_length=5000)]
    subject: str = ""
    """If it is given, a host shows only its first line about this subject."""


class Last(Struct, frozen=True, tag=True):
    """The sender's script has ended, and the receiver has all its changes."""


Message = Probe | Seen | Reached | Changes | Commit | Applied | Pull | Chunk | Line | Last
