"""Stores a state without pickle, because it may come from another host, and brings the newest to all hosts.

A file is a sequence of records, each with its length and checksum. The first is a header. A dictionary has a record
with its keys and further ones for its values, so that only one tensor at a time is copied.
"""

from __future__ import annotations

import struct
import zlib
from contextlib import closing
from pathlib import Path
from typing import Any, BinaryIO

from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.file_exchange import FileExchange
from pushreduce.communication.torch_distributed import codec
from pushreduce.settings.atomic_file import atomic_file
from pushreduce.settings.format_version import check_format, with_format

_RECORD = struct.Struct("<QI")


def write(path: Path, step: int, state: dict[str, Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with atomic_file(path) as file:
        _write(file, with_format({"step": step}))
        _write(file, state)


def read(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        _read(file)
        return dict(_read(file))


def step_of(path: Path) -> int:
    """Returns the number of complete steps, or 0 without a file. The end of training counts as a further one."""
    if not path.exists():
        return 0
    with path.open("rb") as file:
        header = _read(file)
    check_format(header, str(path))
    return int(header["step"])


def _write(file: BinaryIO, value: Any) -> None:
    is_split = type(value) is dict
    data = codec.encode([is_split, list(value) if is_split else value])
    file.write(_RECORD.pack(len(data), zlib.crc32(data)))
    file.write(data)
    for each in value.values() if is_split else ():
        _write(file, each)


def _read(file: BinaryIO) -> Any:
    length, checksum = _RECORD.unpack(file.read(_RECORD.size).ljust(_RECORD.size, b"\xff"))
    data = file.read(min(length, Path(file.name).stat().st_size))
    if not data or (len(data), zlib.crc32(data)) != (length, checksum):
        raise UsageError(f"{file.name} is damaged: delete it, and this host will fetch the state of another")
    is_split, value = codec.decode(data)
    return {key: _read(file) for key in value} if is_split else value


def fetch_newest(path: Path, ranks: Communicator) -> int:
    """Gives every host the file with the most steps, and returns their number. It is collective."""
    steps = agree(ranks, lambda: step_of(path))
    if min(steps) == max(steps):
        return steps[0]
    with closing(FileExchange(ranks.open_byte_channel(), path.parent)) as exchange:
        exchange.while_waiting = client().stop_if_interrupted

        def fetch() -> None:
            if ranks.local_rank == 0 and steps[ranks.rank] < max(steps):
                path.parent.mkdir(parents=True, exist_ok=True)
                with atomic_file(path) as file:
                    file.writelines(exchange.read(steps.index(max(steps)), [path.name]))

        agree(ranks, fetch)
    return max(steps)
