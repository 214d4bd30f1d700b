"""Starts a host's agent apart from the connection, and passes messages to and from it through files."""

from __future__ import annotations

import fcntl
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from pushreduce.run.directory.entries import replacing

LEASE = "lease.json"
REPORT = "report.json"
STDOUT = "stdout.log"
STDERR = "stderr.log"
EVENTS = "events.log"
LOGS = (STDERR, STDOUT, EVENTS)
MAX_LOG_BYTES = 1 << 18
"""The most that one poll reads of each log."""
_LOCK = "lock"
# The working directory is taken off the path, because a user's file might hide a module that the agent needs.
_AGENT = (
    "import sys; sys.path[:] = filter(None, [sys.argv[2], *sys.path]); "
    "from pushreduce.run.ssh.detached_agent import main; main(sys.argv[1])"
)


class AgentProcess:
    """The agent whose files are in `folder`. It holds a lock for as long as it lives, so any helper can find it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)

    def start(
        self, order: object, lease: object, work: Path, variables: dict[str, str], packages: Path
    ) -> None:
        """Starts the agent. The order goes through a pipe, because it holds the secret.

        Args:
            packages: A folder of packages for the agent alone.
        """
        with (self._folder / _LOCK).open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            for name in (REPORT, *LOGS):
                (self._folder / name).unlink(missing_ok=True)
            self._renew(lease)
            with (self._folder / STDOUT).open("ab") as stdout, (self._folder / STDERR).open("ab") as stderr:
                process = subprocess.Popen(
                    [sys.executable, "-c", _AGENT, self._folder, packages],
                    cwd=work,
                    env=variables,
                    stdin=subprocess.PIPE,
                    stdout=stdout,
                    stderr=stderr,
                    pass_fds=[lock.fileno()],
                    start_new_session=True,
                )
        assert process.stdin is not None
        with process.stdin:
            process.stdin.write(json.dumps(order).encode())

    def poll(self, lease: object, offsets: dict[str, int]) -> dict[str, Any]:
        """Renews the lease, and returns a `Poll` with the named logs from their offsets on."""
        # In this order, the report and the logs of an agent that has ended are complete.
        is_alive = self._is_alive()
        if is_alive:
            self._renew(lease)
        report = json.loads(self._read(REPORT, 0) or "{}")
        logs = {name: self._read(name, offset) for name, offset in offsets.items()}
        return {"is_alive": is_alive, "report": report, "logs": logs}

    def _renew(self, lease: object) -> None:
        with replacing(self._folder / LEASE) as file:
            file.write(json.dumps(lease).encode())

    def _is_alive(self) -> bool:
        with (self._folder / _LOCK).open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def _read(self, name: str, offset: int) -> str:
        """Returns bytes of a file as Latin-1, because they may end within a character."""
        try:
            with (self._folder / name).open("rb") as file:
                file.seek(offset)
                return file.read(MAX_LOG_BYTES).decode("latin-1")
        except FileNotFoundError:
            return ""
