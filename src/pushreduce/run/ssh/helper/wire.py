"""The records in which the terminal and a helper talk: a length, followed by compressed bytes."""

from __future__ import annotations

import json
import struct
import zlib
from typing import IO, Any

GREETING = b"pushreduce's helper is ready\n"
"""The helper's first words. A login script may print anything before them."""
_LENGTH = struct.Struct("<I")
_SAMPLE_BYTES = 4096
_MAX_COMPRESSED_SHARE = 0.7


class Wire:
    """One end of a connection. Its methods raise ConnectionError once the other end has gone."""

    def __init__(self, source: IO[bytes], target: IO[bytes]) -> None:
        self._source = source
        self._target = target

    def write(self, data: bytes) -> None:
        # Weights and images hardly shrink, and trying that would take longer than sending them.
        sample = data[:_SAMPLE_BYTES]
        shrinks = len(zlib.compress(sample, zlib.Z_BEST_SPEED)) < _MAX_COMPRESSED_SHARE * len(sample)
        packed = zlib.compress(data, zlib.Z_BEST_SPEED if shrinks else zlib.Z_NO_COMPRESSION)
        try:
            self._target.write(_LENGTH.pack(len(packed)) + packed)
            self._target.flush()
        except ValueError as error:  # It has been closed after an earlier error.
            raise ConnectionError("the connection has ended") from error

    def read(self) -> bytes:
        (length,) = _LENGTH.unpack(self._read_exactly(_LENGTH.size))
        return zlib.decompress(self._read_exactly(length))

    def write_json(self, value: object) -> None:
        self.write(json.dumps(value).encode())

    def read_json(self) -> Any:
        return json.loads(self.read())

    def _read_exactly(self, length: int) -> bytes:
        data = self._source.read(length)
        if len(data) < length:
            raise ConnectionError("the connection has ended")
        return data
