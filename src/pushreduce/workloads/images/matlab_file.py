"""A minimal reader for MATLAB files (versions 5 to 7.2) that hold struct arrays of numbers and strings.

SciPy can read everything in such files, but a damaged file can crash it with a segmentation fault. The format is
described in chapter 1 of "MAT-File Format" by MathWorks.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator

import numpy as np

_HEADER_BYTES = 128
_LITTLE_ENDIAN = b"IM"
_MATRIX, _COMPRESSED = 14, 15
_NUMBERS = {
    1: "i1",
    2: "u1",
    3: "<i2",
    4: "<u2",
    5: "<i4",
    6: "<u4",
    7: "<f4",
    9: "<f8",
    12: "<i8",
    13: "<u8",
    16: "u1",  # The last three types hold characters.
    17: "<u2",
    18: "<u4",
}


def read_columns(content: bytes, variable: str, fields: tuple[str, ...]) -> list[list[np.ndarray]]:
    """Returns, for each field, its value in every struct of the array `variable`, as numbers or character codes.

    Raises:
        ValueError, LookupError, struct.error, zlib.error: The file has another format or is damaged.
    """
    if content[_HEADER_BYTES - 2 : _HEADER_BYTES] != _LITTLE_ENDIAN:
        raise ValueError("not a little-endian MATLAB file")
    for kind, matrix in _elements(content[_HEADER_BYTES:]):
        if kind != _MATRIX:
            continue
        _flags, _shape, (_, name), *structure = _elements(matrix)
        if name.decode() == variable:
            (_, width), (_, names), *values = structure
            size = int.from_bytes(width, "little")
            columns = [names[i : i + size].rstrip(b"\0").decode() for i in range(0, len(names), size)]
            return [
                [_read_value(value) for _, value in values[columns.index(field) :: len(columns)]]
                for field in fields
            ]
    raise LookupError(variable)


def _read_value(matrix: bytes) -> np.ndarray:
    _flags, _shape, _name, (kind, numbers) = _elements(matrix)
    return np.frombuffer(numbers, _NUMBERS[kind])


def _elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the type and content of each consecutive data element."""
    start = 0
    while start < len(data):
        kind, size = struct.unpack_from("<II", data, start)
        start += 8
        # A small element packs its size next to its type, and its data (up to 4 bytes) takes the place of the size.
        if kind >> 16:
            kind, size, start = kind & 0xFFFF, kind >> 16, start - 4
        content = data[start : start + size]
        if len(content) < size:
            raise ValueError("the file is truncated")
        start += size
        if kind == _COMPRESSED:
            yield from _elements(zlib.decompress(content))
        else:
            start = -(-start // 8) * 8
            yield kind, content
