"""The stages of one `pushreduce run --ssh`. All hosts complete a stage before any begins the next."""

from __future__ import annotations

import math
import os
import secrets
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NoReturn

from msgspec.structs import replace

from pushreduce.communication.interface.errors import UsageError
from pushreduce.communication.runtime.accounting import age_of_process
from pushreduce.communication.runtime.host_facts import digest
from pushreduce.run.agent.terminal import MAY_RESUME, printable
from pushreduce.run.directory.entries import folders_of
from pushreduce.run.directory.ignore_file import IGNORE_FILE
from pushreduce.run.directory.newest_weights import finished_line
from pushreduce.run.ssh import disclosure, installation, named_paths, outcome, states, supervisor
from pushreduce.run.ssh.connection import HostError, LoginError
from pushreduce.run.ssh.copying import Upload
from pushreduce.run.ssh.display import WAITING_FOR_OTHERS, Display
from pushreduce.run.ssh.helper.files import stamp_of
from pushreduce.run.ssh.host import Host, assign_folders, on_all
from pushreduce.run.ssh.ledger import Ledger, Start, opened
from pushreduce.run.ssh.messages import Command
from pushreduce.run.ssh.results import Results
from pushreduce.run.ssh.routes import Routes
from pushreduce.run.ssh.selection import Listing, Selection
from pushreduce.run.ssh.targets import Target
from pushreduce.settings.error_text import listed, listed_up_to
from pushreduce.settings.section import BAD_INPUT

RESULTS_LEFT = 3
"""The exit code of a job that has finished, but whose results may not all be here."""
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_POLL_SECONDS = 0.5
_NUM_NAMED = 5


def run_job(targets: Sequence[Target], command: Command, max_copy_bytes: float) -> int:
    """Runs a command on all hosts, and returns the exit code.

    Raises:
        UsageError: if the job cannot start, or its results cannot be fetched.
    """
    if shutil.which("ssh") is None and not all(target.is_local for target in targets):
        raise UsageError("--ssh needs the ssh command: install OpenSSH's client")
    try:
        with ExitStack() as stack:
            stack.enter_context(_handling_signals(_exit_by_signal))
            ledger = stack.enter_context(opened())
            # A socket's path has at most about 100 characters, which TMPDIR may use up.
            private = stack.enter_context(tempfile.TemporaryDirectory(prefix="pushreduce-", dir="/tmp"))
            hosts = [Host(target, ledger, Path(private, str(index))) for index, target in enumerate(targets)]
            for host in hosts:
                stack.callback(host.connection.close)
            return _Job(hosts, ledger, command, max_copy_bytes).run()
    except HostError as error:
        raise UsageError(printable(str(error))) from error
    except OSError as error:
        raise UsageError(
            f"the working directory cannot be copied or written ({error}): repair that, or list the entry in "
            f"{IGNORE_FILE}. Then run the same command"
        ) from error


class _Job:
    """One start of the command."""

    def __init__(
        self,
        hosts: list[Host],
        ledger: Ledger,
        command: Command,
        max_copy_bytes: float,
    ) -> None:
        self._hosts = hosts
        self._remote = [host for host in hosts if not host.target.is_local]
        self._ledger = ledger
        self._job = states.job_of(command, ledger)
        self._job_key = states.key_of(command)
        self._command = replace(command, state_folder=self._job.state_folder)
        self._command_id = digest(ascii([command.words, command.seed]).encode())
        self._max_copy_bytes = max_copy_bytes
        self._selection = Selection()
        self._display = Display([host.label for host in hosts])
        self._results = Results(hosts, ledger, self._selection, self._display)

    def run(self) -> int:
        if not self._connect():
            return BAD_INPUT
        assign_folders(self._remote, self._ledger.records)
        with self._display.showing_hosts():
            on_all(self._hosts, self._stop_earlier_agent)
            self._take_up_earlier_starts()
            listing = self._listing() if self._remote else Listing()
            uploads = self._plan(self._remote, listing)
        disclosure.settle_credentials(list(uploads.values()), self._ledger, self._display)
        for upload in uploads.values():
            upload.keep_refused_credentials(self._ledger)
        disclosure.announce(list(uploads.values()), listing, self._ledger, self._display)
        self._warn_of_ignored_checkpoints(uploads, listing)
        if self._remote and (warning := named_paths.warning(self._command.words)):
            self._display.say(warning)
        with self._display.showing_hosts():
            self._prepare(uploads)
            routes = Routes(self._hosts)
            if warning := routes.warning():
                self._display.say(warning)
            return self._train(routes, listing)

    # -- before training -------------------------------------------------------------------------------------------

    def _connect(self) -> bool:
        """Connects to all hosts, and returns whether all can be used. Each other one gets a line."""

        def try_host(host: Host, *, may_ask: bool = False) -> HostError | None:
            try:
                host.connect(may_ask=may_ask)
                installation.check_torch(host)
            except HostError as error:
                return error
            return None

        if self._remote:
            self._display.say(f"connecting to {listed((host.label for host in self._remote), 'and')}")
        errors = dict(zip(self._hosts, on_all(self._hosts, try_host), strict=True))
        for host, error in errors.items():
            # One at a time, because several questions at once could not be answered.
            if isinstance(error, LoginError) and os.isatty(0):
                errors[host] = try_host(host, may_ask=True)
        for error in filter(None, errors.values()):
            self._display.print(f"error: {error}")
        return not any(errors.values())

    def _stop_earlier_agent(self, host: Host) -> None:
        """Stops the agent that a lost terminal has left on a host, and notes its last report."""
        while (poll := host.poll(None, [signal.SIGTERM], offsets={})).is_alive:
            self._display.show_state(host.label, "stopping the earlier job")
            time.sleep(_POLL_SECONDS)
        host.report = poll.report
        self._display.show_state(host.label, "connected")

    def _take_up_earlier_starts(self) -> None:
        """Fetches what earlier starts have left, and says why if a stopped job will not be resumed."""
        ledger = self._ledger
        job = self._job
        has_finished_here = any(
            outcome.has_finished(host.report) for host in self._hosts if host.record.unfetched
        )
        if not has_finished_here and states.forget_if_deleted(job, ledger):
            self._display.say(f"the job starts afresh, because {states.path_of(job)} has been deleted")
        self._results.fetch_of_earlier_starts()
        if ledger.stopped_command_id == self._command_id:
            self._max_copy_bytes = math.inf  # A job's own checkpoints must not keep it from resuming.
        states.warn_if_not_resumed(job, self._command_id, self._hosts, ledger, self._display)

    def _listing(self) -> Listing:
        """Returns what the hosts get. It includes the job's results so far, even if the user ignores them."""
        listing = self._selection.listing()
        for name in self._job.fetched_files - listing.files.keys():
            if self._ledger.has_come_from_host(name) and (stamp := stamp_of(Path(name))):
                listing.files[name] = stamp
        return listing

    def _warn_of_ignored_checkpoints(self, uploads: Mapping[Host, Upload], listing: Listing) -> None:
        """Warns if a stopped script, which resumes from its own files, may not find them on a new host."""
        is_resumed = self._ledger.stopped_command_id == self._command_id and not self._job.has_state_here
        new_hosts = [host.label for host, upload in uploads.items() if upload.is_first]
        sent = set(folders_of(*listing.files))
        empty = [f"{folder}/" for folder in listing.ignored_folders if folder not in sent]
        if is_resumed and new_hosts and empty:
            self._display.say(
                f"warning: the copy for {listed(new_hosts, 'and')} leaves out {listed_up_to(_NUM_NAMED, empty)}. If "
                f"the script's checkpoints are there, it starts afresh: stop it, and take them out of {IGNORE_FILE}"
            )

    def _plan(self, hosts: Sequence[Host], listing: Listing) -> dict[Host, Upload]:
        uploads = on_all(hosts, lambda host: Upload(host, self._selection, listing))
        for upload in uploads:
            upload.check_size(self._max_copy_bytes)
        return dict(zip(hosts, uploads, strict=True))

    def _prepare(self, uploads: Mapping[Host, Upload]) -> None:
        """Gives the hosts pushreduce, the working directory and the states. Nothing is copied unless all have room."""
        on_all(uploads, lambda host: uploads[host].make_room(self._display))
        self._ledger.save()  # A file that arrives must be known, even if this start gets no further.

        def fill(host: Host) -> None:
            installation.install(host, self._display)
            uploads[host].send(self._display)
            states.send(host, self._job, self._display)
            self._display.show_state(host.label, WAITING_FOR_OTHERS)

        on_all(uploads, fill)

    # -- training and the end --------------------------------------------------------------------------------------

    def _train(self, routes: Routes, listing: Listing) -> int:
        start = Start(
            secrets.token_hex(8),
            self._command_id,
            has_files_by_rank=self._command.is_ddp,
            job_key=self._job_key,
            outside_paths=named_paths.in_command(self._command.words) + named_paths.in_code(listing.files),
        )
        self._ledger.begin(start, [host.record for host in self._hosts])

        def prepare_again(host: Host) -> None:
            # With a file that has been edited since, the host would train something else than the others.
            uploads = self._plan([host], listing.unchanged())
            uploads[host].keep_refused_credentials(self._ledger)
            self._prepare(uploads)

        agents = supervisor.Supervisor(self._hosts, routes, self._display, prepare_again)

        def pass_on(number: int) -> None:
            # A closing terminal sends SIGHUP twice, and a second signal would prevent the save.
            if number == signal.SIGINT or not agents.signals:
                agents.signals.append(number)

        with _handling_signals(pass_on):
            agents.run(self._command, self._ledger.job_ids[self._command_id], start.start_id)
        self._display.end_output()
        if unreached := [host.label for host in agents.unfinished()]:
            self._display.say(
                f"whatever still runs on {listed(unreached, 'and')} will stop within {supervisor.LEASE_SECONDS:.0f} s"
            )
        if len(agents.signals) > 1:
            self._results.note_unfetched()
            return self._end_after_signal(agents.signals[0])
        is_complete = self._results.fetch(start)
        reports = [host.report for host in self._hosts]
        if is_complete and not outcome.has_failed(reports):
            self._say_finished()
            return RESULTS_LEFT if self._results.left_on_hosts else 0
        if agents.signals:
            return self._end_after_signal(agents.signals[0])
        codes = [report.error.exit_code for report in reports if report.error]
        if not (codes or agents.is_stalled):
            return self._end_after_signal(signal.SIGTERM)
        if rest := self._results.about_rest():
            self._display.say(f"warning: the job has failed{rest}")
        return codes[0] if codes else BAD_INPUT

    def _say_finished(self) -> None:
        left_out = [host for host in self._hosts if host.report.error]
        line = finished_line(self._command.words[1:], time.time() - age_of_process())
        if left_out:
            line += f". It has ended without {listed((host.label for host in left_out), 'and')}"
        folders = [host.place_of(os.pardir) for host in self._remote if host not in left_out]
        if rest := self._results.about_rest():
            line += f". Not all its files are here{rest}"
        elif folders:
            line += f". Its files also stay in {listed(folders, 'and')}"
        prefix = "warning: " if left_out or rest else ""
        self._display.say(f"{prefix}{line}")

    def _end_after_signal(self, number: int) -> int:
        """Says whether a job that a signal has stopped resumes, and returns the exit code."""
        rest = self._results.about_rest()
        if outcome.can_resume([host.report for host in self._hosts]):
            self._ledger.stopped_command_id = self._command_id
            self._ledger.save()
            self._display.say(f"stopped. The same command resumes{rest}")
        elif any(host.report.num_rounds for host in self._hosts):
            self._display.say(f"stopped. {MAY_RESUME}{rest}")
        else:
            self._display.say(f"stopped{rest}")
        return 128 + number


@contextmanager
def _handling_signals(handle: Callable[[int], None]) -> Iterator[None]:
    """Passes the signals that stop a job to `handle`. Ignored ones stay ignored, as `nohup` requires."""
    with ExitStack() as stack:
        for number in _SIGNALS:
            if (before := signal.getsignal(number)) != signal.SIG_IGN:
                stack.callback(signal.signal, number, before)
                signal.signal(number, lambda received, _: handle(received))
        yield


def _exit_by_signal(number: int) -> NoReturn:
    raise SystemExit(128 + number)
