"""The messages in which ranks describe their collective calls, and the errors for calls that do not match."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from types import FrameType
from typing import NamedTuple

import torch

import pushreduce
from pushreduce.communication.interface.errors import CoordinationError

_LIBRARIES = tuple(os.path.dirname(str(each.__file__)) + os.sep for each in (pushreduce, torch))
_SAME_CALLS = (
    "every rank must make the same calls in the same order, so move the call out of any `if rank == 0`"
)


class Position(NamedTuple):
    """A rank's progress. It is replaced as a whole, because a background thread reads it."""

    num_calls: int = 0
    """The number of collective calls that the rank has entered."""
    num_drains: int = 0
    steps: dict[int, int] = {}  # noqa: RUF012  # it is never changed in place
    """The number of steps and gradient averages begun since the last drain, by algorithm number."""

    def is_ahead_of(self, other: Position) -> bool:
        """Returns whether this rank has begun a step that the other has not."""
        return self.num_drains == other.num_drains and any(
            count > other.steps.get(number, 0) for number, count in self.steps.items()
        )

    def has_reached(self, other: Position) -> bool:
        """Returns whether this rank has begun every step that the other has."""
        return self.num_drains == other.num_drains and not other.is_ahead_of(self)


class Status(NamedTuple):
    """The status that a rank publishes, so that other ranks learn why they are waiting for it."""

    position: Position = Position()
    awaited: tuple[int, int] | None = None
    """The algorithm's number and its `awaited` value while a step is waiting, and otherwise None."""
    call: str = ""
    """The collective call in which the rank is waiting, in words."""
    wants_restart: bool = False
    is_draining: bool = False


class Header(NamedTuple):
    """The message that a rank sends when it enters a collective call."""

    name: str
    """The name of the call, which must be the same on all ranks."""
    description: str
    """The call and its place in the script, for error messages."""
    steps: dict[int, int]
    drains: frozenset[int]
    """The numbers of the algorithms that the call drains."""
    value: bytes | None
    """The serialised value. It is None if the value is too large, in which case a second message carries it."""
    is_sent_directly: bool = False
    """Whether that second message has been sent together with the header. Otherwise an all-gather follows."""


def call_site() -> str:
    """Returns the file and line of the script or trainer that made the current call."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        path = frame.f_code.co_filename
        if not path.startswith(_LIBRARIES) and path != contextlib.__file__:
            return f" at {os.path.basename(path)}:{frame.f_lineno}"
        frame = frame.f_back
    return ""


def different_calls(headers: Sequence[Header]) -> CoordinationError:
    """Returns the error for calls that do not match. It names the first rank that made each call."""
    first_ranks = {header.name: rank for rank, header in reversed(list(enumerate(headers)))}
    calls = "; ".join(f"rank {rank}: {headers[rank].description}" for rank in sorted(first_ranks.values()))
    return CoordinationError(f"the ranks have made different collective calls ({calls}): {_remedy(calls)}")


def left_alone(rank: int, call: str, what_others_did: str) -> CoordinationError:
    """Returns the error for a call that the other ranks will never make."""
    return CoordinationError(f"rank {rank} waits in {call}, but {what_others_did}: {_remedy(call)}")


def ended_without(rank: int, call: str) -> str:
    """Returns the message of a rank that exits while `rank` is waiting for it in `call`."""
    return f"has ended, but rank {rank} waits for it in {call}: {_remedy(call)}"


def _remedy(calls: str) -> str:
    if "dist." not in calls:
        return _SAME_CALLS
    return f"{_SAME_CALLS}; to keep a library such as torchmetrics on one rank, use init(process_group=False)"
