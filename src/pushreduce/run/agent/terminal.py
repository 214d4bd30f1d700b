"""Shows the user the messages of an agent, which is the process of `pushreduce run` on one host."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from pushreduce.communication.interface.agent_messages import Failed, Utilisation
from pushreduce.run.agent.rendezvous import HostStatus
from pushreduce.settings.wrapping import wrapped

if TYPE_CHECKING:  # gRPC is slow to import.
    from pushreduce.communication.encrypted.network import EncryptedNetwork

MAY_RESUME = "If the script loads its own checkpoints, the same command resumes"
"""What the user learns when a job ends early whose states pushreduce does not keep."""


class Terminal:
    """The terminal in which the user has started one agent. `--ssh` has a subclass, which shows all hosts."""

    starts_all_hosts = False
    """Whether the terminal starts every host of the job, so that the user needs no advice on that."""
    is_joint_start = False
    """Whether all hosts are being started together, and wait for each other.

    The first host in the user's list is then known to be the one that logs and uploads, so scripts can start at once.
    """

    def say(self, line: str) -> None:
        """Shows an event of the job."""
        _print(f"pushreduce: {line}")

    def show_stop(self, line: str) -> None:
        """Shows that the agent ends because of a signal."""
        self.say(line)

    def show_error(self, failed: Failed, *, is_own: bool) -> None:
        """Shows the error that ends the agent. Unless `is_own`, the cause is on another host."""
        if not failed.is_printed:
            _print(failed.message)

    def show_status(self, status: HostStatus) -> None:
        """Receives the host's status whenever it has changed. Only a subclass shows it."""

    def update(self, network: EncryptedNetwork, utilisation: Utilisation | None) -> None:
        """Lets a subclass do periodic work. The agent calls it several times a second.

        `utilisation` says how busy this host's ranks have recently been, if that is known.
        """


def printable(text: str) -> str:
    """Returns the text without control characters. Another host's words must not control a terminal."""
    return "".join(character if character.isprintable() or character == "\n" else "?" for character in text)


def _print(text: str) -> None:
    """Prints a line if the terminal is still open."""
    # `sys.stderr` would buffer what it cannot write, and its failed flush at exit would change Python's exit code.
    with (
        suppress(OSError),
        open(sys.stderr.fileno(), "w", errors="backslashreplace", closefd=False) as stream,
    ):
        stream.write(wrapped(printable(text)) + "\n")
