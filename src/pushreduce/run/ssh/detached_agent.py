"""The agent of `pushreduce run` on a host that another machine's terminal has started."""

from __future__ import annotations

import json
import math
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from pushreduce.communication.encrypted.addresses import SECRET_VARIABLE
from pushreduce.communication.encrypted.network import EncryptedNetwork
from pushreduce.communication.interface.agent_messages import Failed, Utilisation
from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.agent.agent import Agent
from pushreduce.run.agent.devices import visible_gpus
from pushreduce.run.agent.options import Options, state_folder_of
from pushreduce.run.agent.rendezvous import HostStatus
from pushreduce.run.agent.terminal import Terminal, printable
from pushreduce.run.directory.entries import replacing
from pushreduce.run.ssh.helper.agent_process import EVENTS, LEASE, REPORT
from pushreduce.run.ssh.messages import Lease, Order, Report
from pushreduce.settings.section import BAD_INPUT

_MAX_ERROR_LENGTH = 20_000
_SECONDS_TO_SAVE = 600.0
"""The time that a script gets to save and stop.

A script that takes longer to stop is killed, because nobody may be there to send a second signal.
"""


class _DistantTerminal(Terminal):
    """Writes the agent's report, and follows the terminal's lease.

    A full disk must not end the agent before the script has tried to save. The helper reports it to the user.
    """

    starts_all_hosts = True

    def __init__(self, folder: Path, order: Order) -> None:
        self.is_joint_start = not order.is_restart and order.command.min_hosts == len(order.place.labels)
        self._folder = folder
        self._lease_seconds = order.lease_seconds
        self._lease = Lease(0.0, [], 0)
        self._renewed_at = time.monotonic()
        self._num_signals = 0
        self._kill_at = math.inf
        self._report = Report(order.start_id)
        self._written: Report | None = None

    def say(self, line: str) -> None:
        with suppress(OSError), (self._folder / EVENTS).open("ab") as file:
            file.write(f"{printable(line)}\n".encode())

    def show_stop(self, line: str) -> None:
        self.change_report(was_signalled=True)

    def show_error(self, failed: Failed, *, is_own: bool) -> None:
        if is_own:
            self.change_report(error=replace(failed, message=printable(failed.message[-_MAX_ERROR_LENGTH:])))

    def show_status(self, status: HostStatus) -> None:
        self.change_report(
            phase=status.phase,
            is_first=status.reports,
            num_rounds=status.num_rounds,
            is_apart=status.is_apart,
            can_resume=status.resumption != "none",
        )

    def update(self, network: EncryptedNetwork, utilisation: Utilisation | None) -> None:
        self.change_report(utilisation=utilisation)
        lease = self._read_lease()
        if lease != self._lease:
            self._renewed_at = time.monotonic()
        if lease.calls is not None and lease.calls != self._lease.calls:
            network.call(lease.calls)
        self._lease = lease
        now = time.monotonic()
        if lease.num_signals > self._num_signals or now > self._kill_at:
            self._signal()
        elif not self._num_signals and now > self._renewed_at + self._lease_seconds:
            self.change_report(has_lease_expired=True)
            self._signal()

    def _signal(self) -> None:
        """Asks the agent to stop. After the first time it saves, and after the second it ends the script at once."""
        self._num_signals += 1
        self._kill_at = time.monotonic() + _SECONDS_TO_SAVE
        is_ctrl_c = self._lease.is_ctrl_c and signal.getsignal(signal.SIGINT) != signal.SIG_IGN
        signal.raise_signal(signal.SIGINT if is_ctrl_c else signal.SIGTERM)

    def _read_lease(self) -> Lease:
        """Returns the present lease. One that cannot be read counts as not renewed."""
        try:
            return msgspec.json.decode((self._folder / LEASE).read_bytes(), type=Lease)
        except OSError:
            return self._lease

    def change_report(self, **changes: Any) -> None:
        self._report = replace(self._report, **changes)
        if self._report != self._written:
            with suppress(OSError):
                with replacing(self._folder / REPORT) as file:
                    file.write(json.dumps(msgspec.to_builtins(self._report)).encode())
                self._written = self._report


def _options_of(order: Order) -> Options:
    command = order.command
    gpus = visible_gpus()
    return Options(
        hosts=order.place,
        words=command.words_here(),
        arguments=command.words[1:],
        typed=command.typed,
        gpus=gpus,
        num_ranks=command.num_ranks or len(gpus.ids) or 1,
        min_hosts=command.min_hosts,
        script_resumes=command.script_resumes,
        seed=command.seed,
        algorithm=command.algorithm,
        settings=command.settings,
        is_ddp=command.is_ddp,
        job_id=order.job_id,
        trusts_network=command.trusts_network,
        state_folder=command.state_folder,
    )


def _take_over_states(options: Options) -> None:
    """Moves the states that lie under this host's own name for the command, as version 0.6.0 has left them."""
    own_folder = options.folder.with_name(state_folder_of(options.words, options.seed))
    if own_folder == options.folder:
        return
    for path in list(own_folder.glob("*")):
        destination = options.folder / path.name
        if destination.exists() and destination.stat().st_mtime > path.stat().st_mtime:
            path.unlink()  # The job has gone on without this host.
        else:
            os.renames(path, destination)


def main(folder: str) -> None:
    """Runs the `Order` on stdin, with the agent's files in `folder`."""
    order = msgspec.convert(json.load(sys.stdin), Order)
    # A variable that is set after the start does not show in /proc, and the agent keeps it from the script.
    os.environ[SECRET_VARIABLE] = order.secret
    terminal = _DistantTerminal(Path(folder), order)
    try:
        options = _options_of(order)
        _take_over_states(options)
        exit_code = Agent(options, terminal).run()
    except (UsageError, OSError) as error:
        exit_code = BAD_INPUT
        terminal.show_error(Failed(f"error: {error}", exit_code, is_printed=False), is_own=True)
    terminal.change_report(exit_code=exit_code)
