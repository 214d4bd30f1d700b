"""Writes and reads the file with a trainer's saved state, and copies the newest such file to all hosts.

A file uses no pickle, because it may come from another host. It is a sequence of records, each with its length and
checksum. The first is a header. A dictionary has a record with its keys and further ones for its values, so that only
one tensor at a time is copied.
"""

from __future__ import annotations

import struct
import zlib
from contextlib import closing
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from pushreduce.communication.interface.agent_messages import UsesStates
from pushreduce.communication.interface.agreement import agree
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.agent import client
from pushreduce.communication.runtime.file_exchange import FileExchange, inside
from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.communication.torch_distributed import codec
from pushreduce.settings.atomic_file import atomic_file
from pushreduce.settings.format_version import check_format, with_format

_RECORD = struct.Struct("<QI")
"""The prefix of a record: the length of its data in bytes, and their CRC-32."""


class Origin(NamedTuple):
    """The job that has written a state."""

    command_id: str
    """A digest of the script's command line."""
    call: int
    """The number of earlier calls of `train()` in the script."""
    facts: dict[str, str]
    """Short texts that describe the job's code, model, arguments and data, by their names."""
    command_facts: dict[str, str]
    """The facts of the command, which determine the state's folder. They may differ in a state from another host."""


class StateChoice(NamedTuple):
    """The file that this host has chosen for a call of `train()`, and what the user has to know about it."""

    path: Path
    origin: Origin
    superseded: tuple[Path, ...] = ()
    """The same job's other files, which have fewer steps."""
    if_used: str = ""
    """The warning to print if the job resumes, or ""."""
    if_unused: str = ""
    """The sentences that say why other files cannot be used, to print if the job starts afresh."""


def write(path: Path, step: int, state: dict[str, Any], origin: Origin | None = None) -> None:
    """Replaces the file atomically with the state after this number of steps."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with atomic_file(path) as file:
        _write(file, with_format({"step": step, "origin": None if origin is None else list(origin)}))
        _write(file, state)


def read(path: Path) -> dict[str, Any]:
    """Returns the state in a file. It raises UsageError if the file is damaged."""
    with path.open("rb") as file:
        _read(file)  # This skips the header.
        return dict(_read(file))


def step_of(path: Path) -> int:
    """Returns the number of steps in a file, or 0 if it is missing. The end of training counts as one more step."""
    return int(_header_of(path)["step"]) if path.exists() else 0


def origin_of(path: Path) -> Origin | None:
    """Returns the job that has written a file, or None if its version of pushreduce did not record that."""
    origin = _header_of(path).get("origin")
    return None if origin is None else Origin(*origin)


def _header_of(path: Path) -> dict[str, Any]:
    """Returns a file's header, with the keys "step" and, unless the file is old, "origin".

    It raises a ValueError if the header is damaged, or has a newer format than this release can read.
    """
    with path.open("rb") as file:
        header = dict(_read(file))
    check_format(header, str(path))
    return header


def _write(file: BinaryIO, value: Any) -> None:
    """Writes a value as one record, or a dictionary as a record of its keys followed by its values."""
    is_split = type(value) is dict  # A subclass stays whole, since `_read` would return it as a plain dict.
    data = codec.encode([is_split, list(value) if is_split else value])
    file.write(_RECORD.pack(len(data), zlib.crc32(data)))
    file.write(data)
    if is_split:
        for item in value.values():
            _write(file, item)


def _read(file: BinaryIO) -> Any:
    """Reads the next value that `_write` has written, and checks its records."""
    # A truncated prefix is padded, so that it fails the check below like any other damage.
    prefix = file.read(_RECORD.size).ljust(_RECORD.size, b"\xff")
    length, checksum = _RECORD.unpack(prefix)
    file_size = Path(file.name).stat().st_size
    data = file.read(min(length, file_size))  # A damaged length must not exhaust the memory.
    if not data or (len(data), zlib.crc32(data)) != (length, checksum):
        raise UsageError(f"{file.name} is damaged: delete it, and this host will fetch the state of another")
    is_split, value = codec.decode(data)
    return {key: _read(file) for key in value} if is_split else value


def fetch_newest(choice: StateChoice, ranks: Communicator) -> int:
    """Copies the file with the most steps to every host, and returns that number of steps, or 0 if none has a file.

    It also claims the files in `choice` for this job, and prints the warning that applies. It is collective.
    """
    path = choice.path
    client().tell(UsesStates([state.name for state in (path, *choice.superseded)]))
    # `agree` runs a function on every rank, and returns all results or raises any rank's error on all.
    # The files' names are exchanged too, because they depend on the hosts' libraries, which may differ.
    by_rank = agree(ranks, lambda: (step_of(path), path.name))
    steps, names = zip(*by_rank, strict=True)
    newest = int(max(steps))
    is_first_on_host = ranks.local_rank == 0
    if is_first_on_host:
        _warn(choice, resumes=newest > 0)
    if min(steps) == newest:  # Every host has the newest state already, or none has any.
        return newest
    source_rank = steps.index(newest)
    with closing(FileExchange(ranks.open_byte_channel(), path.parent)) as exchange:
        exchange.while_waiting = client().stop_if_interrupted

        def fetch() -> None:
            if is_first_on_host and steps[ranks.rank] < newest:
                path.parent.mkdir(parents=True, exist_ok=True)
                with atomic_file(path) as file:
                    file.writelines(exchange.read(source_rank, [names[source_rank]]))

        agree(ranks, fetch)  # The source waits here, so its exchange stays open until all copies are done.
    return newest


def fetch_model(folder: Path, ranks: Communicator) -> bool:
    """Copies the model in a trainer's checkpoint to the hosts that lack it. Returns False if none has it.

    It is collective. Pickled files do not travel.
    """
    own = {
        str(path.relative_to(folder))
        for path in folder.rglob("*")
        if path.suffix in (".safetensors", ".json")
    }
    by_rank = [set(names) for names in ranks.allgather(sorted(own))]
    source_rank = by_rank.index(wanted := max(by_rank, key=len))
    if all(names == wanted for names in by_rank):
        return bool(wanted)
    if not any(name.endswith(".safetensors") for name in wanted):
        return False
    with closing(FileExchange(ranks.open_byte_channel(), folder)) as exchange:
        exchange.while_waiting = client().stop_if_interrupted

        def fetch() -> None:
            for name in sorted(wanted - own) if ranks.local_rank == 0 else ():
                (path := inside(folder, name)).parent.mkdir(parents=True, exist_ok=True)
                with atomic_file(path) as file:
                    file.writelines(exchange.read(source_rank, [name]))

        agree(ranks, fetch)
    return True


def how_to_delete(folder: Path) -> str:
    """Returns the words that tell the user how to get rid of a folder of states."""
    if client().assignment.is_started_over_ssh:  # The terminal's copy decides.
        return f"stop the job and delete {Path(*folder.parts[-2:])} in the directory where you start it"
    return f"delete {folder} on all hosts"


def _warn(choice: StateChoice, *, resumes: bool) -> None:
    """Prints the choice's warning for a job that resumes, or for one that starts afresh, if it has one."""
    if resumes and choice.if_used:
        say(f"pushreduce: warning: {choice.if_used}")
    if not resumes and choice.if_unused:
        say(
            f"pushreduce: warning: this job starts afresh. {choice.if_unused} To resume instead, stop the job and undo "
            "the change"
        )
