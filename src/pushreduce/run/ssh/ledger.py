"""What the terminal remembers between two starts in one working directory."""

from __future__ import annotations

import fcntl
import json
import os
import re
import secrets
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.directory.entries import OWN_FOLDER
from pushreduce.run.ssh.helper.files import Stamp, stamp_of
from pushreduce.run.ssh.targets import Target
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
    """Whether the script knows its rank, so that even a host that has left early may have results of its own."""
    job_key: str = ""
    """The job's key in `Ledger.jobs`."""
    outside_paths: tuple[str, ...] = ()
    """The paths outside the working directory that the command or code names, where a program may write unseen."""


class UnfinishedJob(msgspec.Struct):
    """What a job needs in order to resume."""

    state_folder: str
    """The name of its folder in `.pushreduce/`, here and on all hosts."""
    command_id: str = ""
    last_start_id: str = ""
    has_state_here: bool = False
    """Whether that folder has had a state here, so that only the user can have emptied it."""
    num_rounds_here: int = 0
    """The round of the last start from which the states here are, or 0 if they are from before it."""
    fetched_files: set[str] = set()
    """Its results so far, among which may be the script's own checkpoints."""


class StatePair(NamedTuple):
    """The files of a folder of states here and on a host, when both were known to hold the same step."""

    here: dict[str, Stamp]
    there: dict[str, Stamp]


class Record(msgspec.Struct):
    """What is known about the copy of the working directory on one host."""

    equal_files: dict[str, Pair] = {}
    mirrored_paths: set[str] = set()
    """The files and folders whose `mirrored_files` are deleted there once they have been deleted here."""
    mirrored_files: dict[str, Stamp] | None = None
    """The host's files that are copies or that a job has written. Any other, or any that has changed, is its own.

    It is None until the first copy, and in the ledgers of version 0.6.0.
    """
    followed_links: dict[str, str] | None = None
    """Where the links to folders have led that the last copy has followed. Version 0.6.0 has not noted them."""
    prepared_ns: int = sys.maxsize
    """The host's time after the last copy."""
    states: dict[str, StatePair] = {}
    outdated_states: set[str] = set()
    """The folders of states whose jobs have finished, or which the user has deleted here."""
    before_start: dict[str, Stamp] = {}
    """The host's files before the last start. Those that have changed since are results."""
    unfetched: Start | None = None
    """The start whose results may still be on this host alone."""
    fetched_without_it: set[str] | None = None
    """The last start's results on the other hosts, if this one was absent. Its own are still to be fetched."""


class Ledger(msgspec.Struct):
    """The content of the ledger's file."""

    directory: str
    """The working directory at the last start."""
    name: str
    """The name of the job's folder on the hosts. It is random, so that a new ledger never meets an old copy."""
    records: dict[str, Record] = {}
    """The hosts by the paths of their folders."""
    job_ids: dict[str, str] = {}
    """The jobs that have not finished, by the IDs of their commands."""
    last_start: Start | None = None
    stopped_command_id: str = ""
    """The command of the last start, if it has stopped and can resume."""
    jobs: dict[str, UnfinishedJob] = {}
    """The jobs by the digests of their commands and configuration files."""
    fetched: dict[str, Stamp] = {}
    """The files here that have come from a host. Any other, or any that has changed, is the user's."""
    other_versions: dict[str, set[str]] = {}
    """Where the versions of a result are that have been set aside, by the name that they have on the hosts."""
    named_omissions: set[str] = set()
    """The entries that the user has been told are not copied."""
    may_copy_credentials: dict[str, bool] = {}
    """The user's answer for each file of credentials."""

    def folder_on(self, target: Target) -> str:
        """Returns the path that a host's folder gets unless the host has one, or another host has that name."""
        if target.is_local:
            return str(FOLDER / target.entry)
        # Hosts may share their home directory. The port is left out, because providers change it.
        login = f"{target.user}@{target.name}" if target.user else target.name
        return f"{target.directory.rstrip('/')}/{self.name}/{_as_file_name(login)}"

    def has_come_from_host(self, name: str) -> bool:
        """Returns whether a file here has been fetched, and has not changed since."""
        stamp = stamp_of(Path(name)) if name in self.fetched else None
        return stamp is not None and stamp.is_unchanged_since(self.fetched[name])

    def note_fetched(self, path: Path) -> Stamp:
        """Notes that a file has just come from a host, and returns its stamp."""
        stamp = stamp_of(path)
        assert stamp is not None
        self.fetched[str(path)] = stamp
        return stamp

    def versions_of(self, name: str) -> list[str]:
        """Returns the versions of a result that have been set aside, and that the user has left as they were."""
        return sorted(filter(self.has_come_from_host, self.other_versions.get(name, ())))

    def begin(self, start: Start, records: Iterable[Record]) -> None:
        """Notes that the agents of some hosts are about to start."""
        self.last_start = start
        self.stopped_command_id = ""
        self.job_ids.setdefault(start.command_id, secrets.token_hex(8))
        if job := self.jobs.get(start.job_key):
            job.command_id = start.command_id
            job.last_start_id = start.start_id
            job.num_rounds_here = 0
        for record in self.records.values():
            record.fetched_without_it = None  # Its files would be older than this start's.
        for record in records:
            record.unfetched = start
        self.save()

    def save(self) -> None:
        with _SAVING:
            write_atomically(_FILE, json.dumps(with_format(msgspec.to_builtins(self))).encode())


@contextmanager
def opened() -> Iterator[Ledger]:
    """Yields the working directory's ledger, and keeps other commands from it. It raises UsageError."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    if not (FOLDER / ".gitignore").exists():
        (FOLDER / ".gitignore").write_text("*\n")
    with (FOLDER / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UsageError(
                "another job with --ssh runs in this directory: wait for it, or work in a copy of the directory"
            ) from None
        here = Path.cwd()
        new_name = f"{_as_file_name(here.name)[:40]}-{secrets.token_hex(4)}"
        ledger = _read() if _FILE.exists() else Ledger("", new_name)
        if ledger.directory != str(here):
            if _is_copy(ledger):
                ledger.name = new_name  # The original may run a job on the same hosts.
            ledger.directory = str(here)
            ledger.save()
        yield ledger


def _is_copy(ledger: Ledger) -> bool:
    """Returns whether the directory in which a ledger was written still has it, and so has not been renamed."""
    original = Path(ledger.directory, _FILE)
    return os.path.isfile(original) and not original.samefile(_FILE)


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
