"""What hosts send each other. A link starts with a `Hello` each way, and then carries frames and heartbeats."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from pushreduce.communication.interface.peer_messages import MAX_HOSTS, Count, Label, Name

PROTOCOL = 8
"""Raise it whenever these messages, those of `algorithms/worker/membership` or the arithmetic of a round change."""
MAX_CONTROL_BYTES = 1 << 20
HEARTBEAT = b"\0"
GOODBYE = b"\1"

Lane = Literal["control", "rounds", "model", "files"]
"""A kind of traffic between two hosts.

Each has a TCP connection of its own, so that short messages do not queue behind long ones.
"""
Ip = Annotated[str, Meta(pattern=r"\A[0-9a-f:.]{2,45}\Z")]
Port = Annotated[int, Meta(ge=1, lt=1 << 16)]


class Hello(Struct, frozen=True):
    link: Name
    lane: Lane
    name: Name
    label: Label
    address: tuple[Ip, Port]
    """Where the host listens, as it is known in its own network."""
    entry: Label
    """The entry of the list that the caller has dialled, or ""."""
    job: dict[str, str]
    is_running: bool


class Neighbour(Struct, frozen=True, array_like=True):
    link: Name
    """The link on which frames are passed on to it. Some may have been lost when this changes."""
    outside: tuple[Ip, Port]
    inside: tuple[Ip, Port]


class Card(Struct, frozen=True, array_like=True, tag=0):
    """All that a host wants the others to know. It replaces any card with a lower number."""

    number: Count
    neighbours: Annotated[dict[Name, Neighbour], Meta(max_length=MAX_HOSTS)]
    departed: tuple[Name, ...]
    """The last neighbours that have said goodbye."""
    open_meshes: tuple[Label, ...]
    failed_meshes: tuple[Label, ...]
    status: bytes


class MeshMessage(Struct, frozen=True, array_like=True, tag=1):
    """One host's message in one exchange of a mesh."""

    token: Label
    number: Count
    data: bytes


class Letter(Struct, frozen=True, array_like=True, tag=2):
    """A message for a rank, which is sent again if it may have been lost."""

    address: Label
    number: Count
    data: memoryview
    """Unlike bytes, this is decoded without a copy."""


class Receipt(Struct, frozen=True, array_like=True, tag=3):
    """Says how many letters have arrived on a lane."""

    lane: Lane
    count: Count


Content = Card | MeshMessage | Letter | Receipt


class Frame(Struct, frozen=True, array_like=True):
    sender: Name
    receiver: Name
    content: Content

    @property
    def num_bytes(self) -> int:
        """About its size when it is encoded."""
        if isinstance(self.content, Receipt):
            return 64
        return 64 + len(self.content.status if isinstance(self.content, Card) else self.content.data)
