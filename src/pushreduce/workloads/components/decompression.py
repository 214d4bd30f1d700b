"""Recognises a compressed file by its first bytes, and reads all of its content or raises an error."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import re
from collections.abc import Buffer, Callable
from compression import zstd
from typing import cast

_READ_BYTES = 1 << 16
_LARGEST_WINDOW: dict[int, int] = {zstd.DecompressionParameter.window_log_max: 31}
"""Allows the files of `zstd --long=31`."""


def decompressed(file: io.BufferedReader) -> io.BufferedReader:
    """Returns a reader of a file's content, which is the file itself if it is not compressed. It does not seek."""
    start = file.peek(10)
    if start.startswith(b"\x1f\x8b"):
        return cast(io.BufferedReader, gzip.open(file))
    # pzstd begins with a frame that readers skip.
    if re.match(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", start):
        return cast(io.BufferedReader, zstd.open(file, options=_LARGEST_WINDOW))
    if start.startswith(b"\xfd7zXZ\0"):
        return io.BufferedReader(_Streams(file, lambda: lzma.LZMADecompressor(lzma.FORMAT_XZ)))
    if re.match(rb"BZh[1-9](1AY&SY|\x17rE8P\x90)", start):
        return io.BufferedReader(_Streams(file, bz2.BZ2Decompressor))
    return file


class _Streams(io.RawIOBase):
    """The content of compressed streams that follow each other, with any zero bytes between them.

    `lzma.open` and `bz2.open` silently end at the first bytes that begin no stream, even at the padding that xz allows.
    """

    def __init__(
        self, file: io.BufferedReader, new_stream: Callable[[], lzma.LZMADecompressor | bz2.BZ2Decompressor]
    ) -> None:
        self._file = file
        self._new_stream = new_stream
        self._stream = new_stream()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        room, content = memoryview(buffer), b""
        while room and not content:
            data = b""
            if self._stream.eof:
                if not (data := self._start_of_next_stream()):
                    break
                self._stream = self._new_stream()
            elif self._stream.needs_input and not (data := self._file.read(_READ_BYTES)):
                raise EOFError("it ends too early")
            content = self._stream.decompress(data, len(room))
        room[: len(content)] = content
        return len(content)

    def _start_of_next_stream(self) -> bytes:
        data = self._stream.unused_data.lstrip(b"\0")
        while not data and (more := self._file.read(_READ_BYTES)):
            data = more.lstrip(b"\0")
        return data
