"""Starts the agents, polls them, makes dropped connections again, and decides when the job is over."""

from __future__ import annotations

import codecs
import secrets
import signal
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from enum import Enum, auto

import msgspec
from msgspec.structs import replace

from pushreduce.communication.interface.agent_messages import Failed
from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.agent.rendezvous import MAX_FAILURES
from pushreduce.run.ssh import outcome
from pushreduce.run.ssh.connection import HostKeyError, UnreachableError
from pushreduce.run.ssh.display import Display
from pushreduce.run.ssh.helper.agent_process import LOGS, MAX_LOG_BYTES
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.messages import Command, Lease, Order, Report
from pushreduce.run.ssh.output import Output
from pushreduce.run.ssh.routes import Routes
from pushreduce.settings.error_text import listed
from pushreduce.settings.section import BAD_INPUT

LEASE_SECONDS = 120.0
"""How long the agents go on without the terminal, and how long the terminal waits for a host that has the results."""
_POLL_SECONDS = 0.2
_RETRY_SECONDS = (0.5, 3.0, 7.0, 10.0)
"""The pauses before further logins. The last is repeated. Firewalls such as ufw block a client after six in 30 s."""
_SECONDS_TO_MEET = 120.0
_KILLED = Failed("pushreduce has been killed or has crashed: check the host's memory", 1, is_printed=False)


class _AgentState(Enum):
    STARTED = auto()
    PREPARING = auto()
    """Its host is getting the files for the next start. The end of the job does not wait for that."""
    ENDED = auto()
    """It has ended for good, and all its output has been read."""


class _Run:
    """One start of an agent."""

    def __init__(self) -> None:
        self.state = _AgentState.STARTED
        """Only the host's own thread changes it."""
        self.offsets = dict.fromkeys(LOGS, 0)
        self._decoders = {log: codecs.getincrementaldecoder("utf-8")("replace") for log in LOGS}

    def read(self, log: str, data: str) -> str:
        """Returns the text of the next bytes of a log, which `Poll` gives as Latin-1."""
        self.offsets[log] += len(data)
        return self._decoders[log].decode(data.encode("latin-1"))


class Supervisor:
    """Runs the job on prepared hosts, with a thread for each.

    An agent is started again if it was killed, or if it has stopped while its host was out of reach. The agents
    themselves decide whether the job goes on without it, and whether it may join again.

    Args:
        prepare: Prepares a host again, which has come back without its files.
    """

    def __init__(
        self,
        hosts: Sequence[Host],
        routes: Routes,
        display: Display,
        prepare: Callable[[Host], None],
    ) -> None:
        self._hosts = hosts
        self._routes = routes
        self._display = display
        self._prepare = prepare
        self._output = Output(hosts, display)
        self.signals: list[int] = []
        """The signals that the terminal has got. Each is passed on to all agents."""
        self._orders: dict[Host, Order] = {}
        self._runs = {host: _Run() for host in hosts}
        self._num_kills = dict.fromkeys(hosts, 0)
        self._is_over = threading.Event()
        """Tells the hosts' threads to return."""
        self.is_stalled = False
        """Whether the job ends because its hosts have waited for each other in vain."""

    def run(self, command: Command, job_id: str, start_id: str) -> None:
        """Returns when no agent that can be reached is running. The hosts then have their last reports."""
        secret = secrets.token_hex(32)
        for host in self._hosts:
            place = self._routes.place_of(host)
            self._orders[host] = Order(command, place, secret, job_id, start_id, LEASE_SECONDS)
            host.report = Report()
        with ThreadPoolExecutor(len(self._hosts)) as pool:
            threads = [pool.submit(self._follow, host) for host in self._hosts]
            try:
                self._await_end(threads)
            finally:
                self._is_over.set()
                for host in self._hosts:
                    if not (host.is_connected and self._runs[host].state is _AgentState.ENDED):
                        host.is_connected = False
                        host.connection.close()
        for thread in threads:
            thread.result()
        self._output.show_what_hosts_lack()

    # -- the whole job ---------------------------------------------------------------------------------------------

    def _await_end(self, threads: Sequence[Future[None]]) -> None:
        """Returns when the job is over, or a thread has raised."""
        ran_at = progressed_at = time.monotonic()
        while not self._may_end(time.monotonic() - ran_at):
            if wait(threads, _POLL_SECONDS / 2, FIRST_EXCEPTION).done:
                return
            running = self._running()
            is_preparing = any(host.is_connected for host in self.unfinished() if host not in running)
            if running:
                ran_at = time.monotonic()
            do_all_wait = all(host.report.phase in ("waiting", "ready") for host in running)
            if is_preparing or not (running and do_all_wait):
                progressed_at = time.monotonic()
            elif time.monotonic() > progressed_at + _SECONDS_TO_MEET and not self._is_ending():
                self._give_up_waiting(running)

    def _give_up_waiting(self, running: Sequence[Host]) -> None:
        self.is_stalled = True
        absent = listed([host.label for host in self._hosts if host not in running] or ["each other"], "and")
        self._display.print(
            f"error: the hosts have waited {_SECONDS_TO_MEET:.0f} s for {absent}: start the job again with those that "
            "can be reached"
        )

    def unfinished(self) -> list[Host]:
        """Returns the hosts whose agents are not known to have ended."""
        return [host for host in self._hosts if self._runs[host].state is not _AgentState.ENDED]

    def _running(self) -> list[Host]:
        return [
            host
            for host in self._hosts
            if host.is_connected and self._runs[host].state is _AgentState.STARTED
        ]

    def _has_finished(self) -> bool:
        return any(outcome.has_finished(host.report) for host in self._hosts)

    def _is_ending(self) -> bool:
        has_failed = outcome.has_failed([host.report for host in self._hosts])
        return bool(self.signals) or self._has_finished() or self.is_stalled or has_failed

    def _may_end(self, idle_seconds: float) -> bool:
        """Returns whether there is nothing more to wait for, given the time since an agent was last seen to run."""
        if len(self.signals) > 2:
            return True
        if self._running():
            return False
        if not self._is_ending():
            return not self.unfinished()
        if self._has_finished() and not self.signals:
            return outcome.host_with_results(self._hosts).is_connected or idle_seconds > LEASE_SECONDS
        return True

    # -- one host --------------------------------------------------------------------------------------------------

    def _follow(self, host: Host) -> None:
        """Starts and polls a host's agent. It keeps calling a host that is down, but not one that refuses."""
        next_step = self._start
        errors: list[Exception] = []
        while not self._is_over.is_set():
            try:
                next_step(host)
            except (UsageError, OSError) as error:
                host.is_connected = False
                errors.append(error)
                self._pause_after(host, errors)
                next_step = self._reconnect
            else:
                errors.clear()
                self._is_over.wait(_POLL_SECONDS)
                next_step = self._poll

    def _pause_after(self, host: Host, errors: Sequence[Exception]) -> None:
        """Waits before the next attempt, given the errors since the last success. A host that is given up has none."""
        if self._is_over.is_set():
            return
        # While the job goes on without a wiped host, the user has time to accept its new key.
        may_await_user = self._running() or self._is_ending()
        passing = (UnreachableError, HostKeyError) if may_await_user else UnreachableError
        if sum(not isinstance(error, passing) for error in errors) < MAX_FAILURES:
            self._output.show_drop(host, errors[-1])
            retry = min(len(errors), len(_RETRY_SECONDS)) - 1
            self._is_over.wait(_RETRY_SECONDS[retry])
            return
        self._display.print(f"error: {host.label} is given up: {errors[-1]}")
        self._display.show_state(host.label, "failed")
        host.report = replace(host.report, error=Failed(str(errors[-1]), BAD_INPUT, is_printed=True))
        self._runs[host].state = _AgentState.ENDED
        self._is_over.wait()

    def _start(self, host: Host) -> None:
        self._runs[host] = _Run()
        lease = Lease(time.time(), self._routes.calls_of(host), 0)
        messages = map(msgspec.to_builtins, [self._orders[host], lease])
        host.connection.ask("start", *messages, host.target.variables, host.target.is_local)

    def _reconnect(self, host: Host) -> None:
        host.connect()
        self._routes.open_tunnels(host)
        self._poll(host, was_away=True)

    def _signals_for(self, host: Host) -> list[int]:
        """Returns the signals for a host's agent. One that is in no worker group would wait for ever."""
        is_left_over = self._is_ending() and host.report.phase in ("waiting", "loading", "ready")
        return self.signals or ([signal.SIGTERM] if is_left_over else [])

    def _poll(self, host: Host, *, was_away: bool = False) -> None:
        run = self._runs[host]
        has_more = True
        while has_more:
            poll = host.poll(self._routes.calls_of(host), self._signals_for(host), run.offsets)
            has_own_report = poll.report.start_id == self._orders[host].start_id
            if has_own_report and run.state is not _AgentState.ENDED:
                host.report = poll.report
            self._output.show(host, {log: run.read(log, data) for log, data in poll.logs.items()})
            has_more = MAX_LOG_BYTES in map(len, poll.logs.values())
        if poll.is_alive and has_own_report:
            self._output.show_report(host)
        if poll.is_alive or (run.state is _AgentState.ENDED and not was_away):
            return
        was_killed = host.report.exit_code is None
        if was_killed and not was_away:
            self._num_kills[host] += 1
        if self._may_start_again(host, was_away=was_away):
            self._start_again(host, may_lack_files=was_away and not has_own_report)
        elif run.state is not _AgentState.ENDED:
            if was_killed and not self._is_ending():
                host.report = replace(host.report, error=_KILLED, exit_code=_KILLED.exit_code)
            self._output.show_end(host)
            run.state = _AgentState.ENDED

    def _may_start_again(self, host: Host, *, was_away: bool) -> bool:
        """Decides on an agent that has ended. A signal on its own host keeps it out, unless that was a shutdown."""
        report = host.report
        if self._is_ending() or report.error or (report.num_rounds and not report.can_resume):
            return False
        if report.exit_code is None:
            return self._num_kills[host] < MAX_FAILURES
        return report.was_signalled and (was_away or report.has_lease_expired)

    def _start_again(self, host: Host, *, may_lack_files: bool) -> None:
        self._output.show_restart(host)
        self._orders[host] = replace(self._orders[host], is_restart=True)
        if may_lack_files and not host.target.is_local:
            run = self._runs[host]
            # An agent that has ended counts as such until its next start.
            if run.state is _AgentState.STARTED:
                run.state = _AgentState.PREPARING
            self._prepare(host)
        if not self._is_ending():
            self._start(host)
