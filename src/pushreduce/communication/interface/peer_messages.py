"""Turns messages between hosts into MessagePack and back. Nothing is used before its types and ranges are checked."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

MAX_MESSAGE_BYTES = 64 << 20
MAX_HOSTS = 1024
MAX_AMOUNT = 1e30

Name = Annotated[str, Meta(pattern=r"\A[0-9a-f.]{1,32}\Z")]
Label = Annotated[str, Meta(pattern=r"\A[ -~]{0,300}\Z")]
"""A short text of printable ASCII characters, which is safe to show on a terminal."""
Count = Annotated[int, Meta(ge=0, le=1 << 53)]
Amount = Annotated[float, Meta(ge=0, le=MAX_AMOUNT)]


class BadMessageError(Exception):
    """A host has sent something that no host of this protocol sends. The text says what."""


def encode(value: Any) -> bytes:
    return msgspec.msgpack.encode(value)


def decode[T](data: bytes | bytearray, kind: type[T]) -> T:
    """Returns the value of this type that `encode` has turned into `data`, or raises BadMessageError."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise BadMessageError(f"a malformed message ({str(error)[:200]!a})") from error
