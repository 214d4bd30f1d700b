"""The requests that a helper answers. After an error it exits, and its last line on stderr gives the cause."""

from __future__ import annotations

import errno
import os
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from pushreduce.run.directory.entries import is_inside, link_to, remove
from pushreduce.run.ssh.helper.agent_process import AgentProcess
from pushreduce.run.ssh.helper.files import (
    Stamp,
    digest_of,
    entries_below,
    receive,
    send,
    stamp_of,
    stamps_below,
)
from pushreduce.run.ssh.helper.outside import written_outside
from pushreduce.run.ssh.helper.packages import Packages, installed_versions
from pushreduce.run.ssh.helper.ports import Reservation, probe
from pushreduce.run.ssh.helper.wire import GREETING, Wire
from pushreduce.run.trainers.write_log import LOG_VARIABLE, WORK_VARIABLE, WriteLog

WORK = "work"
"""The copy of the working directory."""
AGENT = "agent"
"""The agent's logs and messages."""
_MARK = ".complete"


class Helper:
    """Carries out the requests of the user's terminal on one host.

    Each public method is a request. A `part` is a subfolder of the job's folder, and paths are relative to it.
    """

    def __init__(self, wire: Wire, folder: str) -> None:
        self._wire = wire
        self._folder = Path(folder).expanduser().absolute()
        self._reservation: Reservation | None = None
        self.enter(self._folder.name)

    def enter(self, name: str) -> None:
        """Makes a folder beside the present one the job's folder."""
        self._folder = self._folder.with_name(name)
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._packages = Packages(self._folder)
        self._agent = AgentProcess(self._folder / AGENT)

    def used_folders(self) -> list[str]:
        """Returns the names that `enter` has had for a job on this disk, beginning with the latest."""
        copies = sorted(self._folder.parent.glob(f"*/{WORK}"), key=os.path.getctime, reverse=True)
        return [copy.parent.name for copy in copies]

    def describe(self) -> dict[str, Any]:
        """Returns the host's `HostFacts`."""
        terminal_ip, _, own_ip, _ = os.environ.get("SSH_CONNECTION", "   ").split(" ")
        return {
            "folder": str(self._folder),
            "python": sys.executable,
            "python_version": sys.version,
            "versions": installed_versions(),
            "own_ip": own_ip,
            "terminal_ip": terminal_ip,
        }

    def free_bytes(self) -> int:
        return shutil.disk_usage(self._folder).free

    def time_ns(self) -> int:
        return time.time_ns()

    # -- files -----------------------------------------------------------------------------------------------------

    def stamps(self, part: str) -> dict[str, Stamp]:
        return stamps_below(self._folder / part)

    def bare_entries(self, since_ns: int) -> dict[str, str]:
        """Returns the new empty folders, each with "", and the new links to folders within the copy, with those."""
        root = (self._folder / WORK).resolve()
        new = [path for path in entries_below(root) if path.is_dir() and path.lstat().st_ctime_ns >= since_ns]
        links = {
            os.path.relpath(path, root): os.path.relpath(path.resolve(), root)
            for path in new
            if path.is_symlink() and is_inside(path, root)
        }
        empty = (
            path
            for path in new
            if not path.is_symlink() and os.access(path, os.R_OK) and not os.listdir(path)
        )
        return {os.path.relpath(path, root): "" for path in empty} | links

    def digests(self, part: str, paths: list[str]) -> list[str]:
        return [digest_of(self._folder / part / path) for path in paths]

    def remove(self, part: str, paths: list[str]) -> None:
        """Removes files and folders, except those that a link has led out of the part."""
        root = self._folder / part
        for path in (root / path for path in paths):
            if path == root or is_inside(path.parent, root):
                remove(path)

    def remove_empty_folders(self, paths: list[str]) -> None:
        root = self._folder / WORK
        for path in sorted((root / name for name in paths), reverse=True):
            if path.is_symlink() and is_inside(path, root) and is_inside(path.parent, root):
                path.unlink()
            elif is_inside(path.parent, root):
                with suppress(OSError):
                    path.rmdir()

    def add_links(self, targets: dict[str, str]) -> None:
        root = self._folder / WORK
        for name, target in targets.items():
            link_to(root / target, root / name)

    def add_folders(self, paths: list[str]) -> None:
        """Creates folders, and leaves anything that has such a name, as does a link to the host's own data."""
        for path in (self._folder / WORK / name for name in paths):
            if not os.path.lexists(path):
                path.mkdir(parents=True)

    def written_outside(self, start_id: str, named: list[str], since_ns: int) -> dict[str, Any]:
        log = self._write_log(start_id)
        return written_outside(self._folder / WORK, self._folder / AGENT, log, named, since_ns)

    def _write_log(self, start_id: str) -> WriteLog:
        return WriteLog(self._folder.resolve() / AGENT / "writes" / start_id)

    def store(self, part: str, folders: list[str], paths: list[str]) -> list[Stamp | None]:
        """Creates the folders and the files that follow the request, and returns the files' stamps."""
        root = self._folder / part
        for folder in (root / folder for folder in ["", *folders]):
            # A link is replaced, because its target is not ours to write to.
            if not folder.is_dir() or (folder.is_symlink() and folder != root):
                remove(folder)
                folder.mkdir(parents=True)
        for path in (root / path for path in paths):
            if path.is_dir():
                remove(path)
            receive(self._wire, path)
            if path.suffix == ".py":
                # Python would not notice an edit within a second that keeps the size.
                remove(path.with_name("__pycache__"))
        return [stamp_of(root / path) for path in paths]

    def load(self, part: str, paths: list[str]) -> None:
        """Sends the files before the answer."""
        for path in paths:
            send(self._wire, self._folder / part / path)

    # -- packages --------------------------------------------------------------------------------------------------

    def marks(self, parts: list[str]) -> list[str]:
        """Returns what `mark` has written into each part, or ""."""
        paths = (self._folder / part / _MARK for part in parts)
        return [path.read_text() if path.exists() else "" for path in paths]

    def mark(self, part: str, digest: str) -> None:
        """Notes that a part is complete, and what it holds."""
        (self._folder / part / _MARK).write_text(digest)

    def add_command(self, version: str) -> None:
        self._packages.add_command(version)

    def install(self, missing: list[str], only_for_agent: list[str], pins: list[str]) -> None:
        self._packages.install(missing, only_for_agent, pins)

    # -- the agent -------------------------------------------------------------------------------------------------

    def reserve_port(self, preferred: int, token: str) -> int:
        self._reservation = Reservation(preferred, token)
        return self._reservation.port

    def probe(self, candidates: list[tuple[str, int, str]], seconds: float) -> dict[str, str]:
        return probe(candidates, seconds)

    def start(self, order: dict[str, Any], lease: object, named: dict[str, str], is_local: bool) -> None:
        """Starts the agent with the variables that the user has named. The terminal's own host works in place."""
        if self._reservation is not None:
            self._reservation.release()
        variables = {**os.environ, "PYTHONUNBUFFERED": "1", **named}
        work = Path.cwd() if is_local else self._folder / WORK
        if not is_local:
            log = self._write_log(order["start_id"])
            log.begin()
            variables.update(self._packages.search_paths(variables))
            variables.update({LOG_VARIABLE: str(log.path), WORK_VARIABLE: str(work.resolve())})
        self._agent.start(order, lease, work, variables, self._packages.only_for_agent)

    def poll(self, lease: object, offsets: dict[str, int]) -> dict[str, Any]:
        return self._agent.poll(lease, offsets)


def serve(folder: str) -> None:
    """Answers requests on stdin and stdout until the terminal closes them."""
    wire = Wire(sys.stdin.buffer, sys.stdout.buffer)
    try:
        helper = Helper(wire, folder)
        sys.stdout.buffer.write(GREETING)
        sys.stdout.buffer.flush()
        while True:
            name, arguments = wire.read_json()
            wire.write_json(getattr(helper, name)(*arguments))
    except ConnectionError:
        return
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            sys.exit(f"the disk of {folder} is full: free some space, or name another with --remote-dir")
        sys.exit(f"{folder} cannot be used ({error}): repair that, or name another place with --remote-dir")
