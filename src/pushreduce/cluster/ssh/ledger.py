"""What the terminal remembers between two starts in one working directory."""

from __future__ import annotations

import fcntl
import json
import re
import secrets
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from pushreduce.cluster.ssh.helper.files import OWN_FOLDER, Stamp
from pushreduce.cluster.ssh.targets import Target
from pushreduce.communication.interface.errors import UsageError
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.format_version import FormatError, check_format, with_format

FOLDER = Path(OWN_FOLDER, "ssh")
_FILE = FOLDER / "ledger.json"
_SAVING = threading.Lock()


class Pair(NamedTuple):
    """The stamps that a file and its copy had when they were known to be equal."""

    here: Stamp
    there: Stamp


class Start(msgspec.Struct, frozen=True):
    """One start of the agents."""

    start_id: str
    command_id: str
    has_files_by_rank: bool = False
    """Whether the script knows its rank, so that other hosts may have files that the first lacks."""


class Record(msgspec.Struct):
    """What is known about the copy of the working directory on one host."""

    equal_files: dict[str, Pair] = {}
    mirrored_paths: set[str] = set()
    """The files and folders that are deleted there once they have been deleted here."""
    before_start: dict[str, Stamp] = {}
    """The host's files before the last start. Those that have changed since are results."""
    unfetched: Start | None = None
    """The start whose results may still be on this host alone."""
    fetched_without_it: set[str] | None = None
    """The last start's results on the other hosts, if this one was absent. Its own are still to be fetched."""


class Ledger(msgspec.Struct):
    """The content of the ledger's file."""

    directory: str
    """The working directory. A copy of it elsewhere starts a ledger of its own."""
    name: str
    """The name of the job's folder on the hosts. It is random, so that a new ledger never meets an old copy."""
    records: dict[str, Record] = {}
    """The hosts by the paths of their folders."""
    job_ids: dict[str, str] = {}
    """The jobs that have not finished, by the IDs of their commands."""
    last_start: Start | None = None
    stopped_command_id: str = ""
    """The command of the last start, if it has stopped and can resume."""

    def folder_on(self, target: Target) -> str:
        if target.is_local:
            return str(FOLDER / target.entry)
        # Hosts may share their home directory.
        return f"{target.directory.rstrip('/')}/{self.name}/{_as_file_name(target.entry)}"

    def record_of(self, target: Target) -> Record:
        return self.records.setdefault(self.folder_on(target), Record())

    def begin(self, command_id: str, records: Iterable[Record], *, has_files_by_rank: bool) -> Start:
        """Notes that the agents of some hosts are about to start."""
        self.last_start = Start(secrets.token_hex(8), command_id, has_files_by_rank)
        self.stopped_command_id = ""
        self.job_ids.setdefault(command_id, secrets.token_hex(8))
        for each in self.records.values():
            each.fetched_without_it = None  # Its files would be older than this start's.
        for each in records:
            each.unfetched = self.last_start
        self.save()
        return self.last_start

    def save(self) -> None:
        with _SAVING:
            write_atomically(_FILE, json.dumps(with_format(msgspec.to_builtins(self))).encode())


@contextmanager
def opened() -> Iterator[Ledger]:
    """Yields the working directory's ledger, and keeps other commands from it. It raises UsageError."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    (FOLDER / ".gitignore").write_text("*\n")
    with (FOLDER / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(
                "another job with --ssh runs in this directory: wait for it, or work in a copy of the directory"
            ) from None
        here = Path.cwd()
        ledger = _read() if _FILE.exists() else None
        if ledger is None or ledger.directory != str(here):
            ledger = Ledger(str(here), f"{_as_file_name(here.name)[:40]}-{secrets.token_hex(4)}")
            ledger.save()
        yield ledger


def _read() -> Ledger:
    try:
        content = dict(json.loads(_FILE.read_bytes()))
        check_format(content, _FILE)
        return msgspec.convert(content, Ledger)
    except FormatError as error:
        raise UsageError(str(error)) from error
    except (ValueError, TypeError, msgspec.ValidationError) as error:
        raise UsageError(f"{_FILE} is damaged: delete it, and the hosts will get new folders") from error


def _as_file_name(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9.@-]", "_", text)
