"""What `pushreduce run` does on one host: it waits for others, starts the script, and watches its team."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import sys
import tempfile
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import Any

from msgspec.structs import replace

from pushreduce.algorithms import AUTO
from pushreduce.cluster.run import team as rules
from pushreduce.cluster.run.options import Options
from pushreduce.cluster.run.script import Script
from pushreduce.cluster.run.team import MAX_FAILURES, Member, Status, Team
from pushreduce.communication.encrypted.network import EncryptedNetwork
from pushreduce.communication.encrypted.switchboard import Seat
from pushreduce.communication.interface.agent_messages import Failed, Interruption, Place
from pushreduce.communication.runtime import host_facts
from pushreduce.communication.runtime.health import outage
from pushreduce.settings.error_text import listed
from pushreduce.settings.section import BAD_INPUT

_POLL_SECONDS = 0.1
_SECONDS_TO_LOOK_AROUND = 2.0
_SECONDS_TO_RECONNECT = 8.0
_OUTAGE_SECONDS_IF_RESUMABLE = 10
"""A host without power looks like an outage, so the others go on without it, and take it in again if it answers."""
_SECONDS_TO_TELL_OTHERS = 5.0
_SECONDS_TO_EXPLAIN = 10.0
_SECONDS_TO_FORGIVE = 3600.0
_MAX_ERROR_LENGTH = 20_000
_CANNOT_RESUME = (
    "the script cannot resume: start all hosts again, with --script-resumes if it loads its own checkpoints"
)

Statuses = Mapping[str, Status]


class _ExitError(Exception):
    """This host's part in the job is over.

    Args:
        ends_job: Whether the hosts that depend on this one end too.
    """

    def __init__(self, failed: Failed, *, ends_job: bool) -> None:
        self.failed = failed
        self.ends_job = ends_job


def _refusal(cause: str, *, ends_job: bool = False) -> _ExitError:
    return _ExitError(Failed(f"error: {cause}", BAD_INPUT, is_printed=False), ends_job=ends_job)


class Agent:
    """The constructor listens on this host's port, or raises UsageError."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._network = network = EncryptedNetwork(options.hosts)
        identity = host_facts.digest(
            ascii([socket.gethostname(), uuid.getnode(), network.entry, os.getcwd()]).encode()
        )
        self._own = Status(Member(network.name, "0", network.label, options.num_ranks), identity)
        self._signals: list[int] = []
        self._seen: dict[str, tuple[Status, float]] = {}
        """The last status of each host, and when it was last present."""
        self._failures: defaultdict[str, list[float]] = defaultdict(list)
        self._last_line = ""

    def run(self) -> int:
        """Returns the exit code."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, lambda number, _: self._signals.append(number))
        self._network.patience_seconds = outage.given_seconds() or _OUTAGE_SECONDS_IF_RESUMABLE
        self._network.start({}, Status, lambda: None)
        with closing(self._network), tempfile.TemporaryDirectory(prefix="pushreduce-") as private:
            try:
                self._await_hosts()
                while not self._run_script(os.path.join(private, "agent")):
                    self._leave_if_signalled()
            except _ExitError as error:
                self._report(error)
                return error.failed.exit_code
        return 0

    def _publish(self, **changes: Any) -> None:
        if (status := replace(self._own, **changes)) != self._own or status.phase == "waiting":
            self._own = status
            self._network.publish(status, is_running=status.num_teams > 0)

    def _ticks(self, script: Script | None = None) -> Iterator[Statuses]:
        """Yields the other hosts' statuses whenever something may have changed."""
        network = self._network
        while True:
            network.news.clear()
            if script is not None:
                script.update()
            others = network.statuses()
            self._seen.update({name: (each, time.monotonic()) for name, each in others.items()})
            yield others
            if network.refusal and self._own.phase != "failed":
                raise _refusal(network.refusal)
            network.news.wait(_POLL_SECONDS)

    def _say(self, line: str) -> None:
        if line != self._last_line:
            self._last_line = line
            _print(f"pushreduce: {line}")

    # -- before training -------------------------------------------------------------------------------------------

    def _await_hosts(self) -> None:
        """The script starts only afterwards, because it has to know whether it is the one that reports."""
        network, began_at = self._network, time.monotonic()
        self._publish()
        for others in self._ticks():
            self._leave_if_signalled()
            self._end_with_failed_host(others)
            if (position := [*network.listed, ""].index(network.entry)) != self._own.position:
                self._publish(position=position)
            if time.monotonic() < began_at + _SECONDS_TO_LOOK_AROUND:
                continue
            if not self._lacks_hosts(others):
                return

    def _lacks_hosts(self, others: Statuses) -> bool:
        hosts = rules.active([self._own, *others.values()])
        if len(hosts) >= self._options.min_hosts or rules.has_begun(hosts):
            return False
        self._say(
            f"waiting for {self._options.min_hosts} hosts (--min-hosts), of which {len(hosts)} can be reached. "
            + (
                self._network.difference
                or f"Run the same command on the others, and open {self._port_to_open()}"
            )
        )
        return True

    def _port_to_open(self) -> str:
        network = self._network
        if network.entry:
            return f"port {network.port} here"
        return f"the port of {listed(network.listed, 'or')}. This host listens on port {network.port}"

    def _run_script(self, socket_path: str) -> bool:
        """Returns whether the script has finished. Otherwise it has to start again."""
        others = rules.active(self._network.statuses().values())
        reports = all(self._own.precedence < each.precedence for each in others)
        with closing(Script(self._options, self._network, socket_path, reports=reports)) as script:
            member = replace(self._own.member, ticket=script.switchboard.ticket)
            self._publish(member=member, phase="loading", reports=reports, team=())
            if not self._join_team(script):
                return False
            self._train(script)
            if script.has_finished:
                self._finish()
            return script.has_finished

    def _join_team(self, script: Script) -> bool:
        """Returns False if the script has to start again instead."""
        for others in self._ticks(script):
            self._leave_if_signalled()
            has_begun = rules.has_begun([self._own, *others.values()])
            is_newcomer = has_begun and not self._own.num_teams
            if failure := script.failure:
                raise _ExitError(failure, ends_job=not is_newcomer)
            if script.has_crashed:
                self._count_crash()
                break
            self._end_with_failed_host(others)
            self._leave_if_unwanted(others)
            if (ready := script.ready) is None:
                continue
            if self._own.phase == "loading":
                is_told = self._options.script_resumes and ready.resumption == "none"
                facts = {**self._facts(), **ready.facts}
                self._publish(
                    phase="ready", facts=facts, resumption="checkpoints" if is_told else ready.resumption
                )
            if not is_newcomer:
                self._compare_with(others, has_begun=has_begun)
            wanted = self._proposal(others)
            if wanted and (wanted[0] == self._own.member) != self._own.reports:
                self._say("the script starts again, because another host reports now")
                break
            self._publish(team=wanted)
            if team := rules.agreed_team(self._own, others):
                self._seat(script, team)
                return True
            if not self._lacks_hosts(others) and not wanted and script.seconds_ready > _SECONDS_TO_EXPLAIN:
                self._say("this host is ready, and waits for the others")
        return False

    def _proposal(self, others: Statuses) -> Team:
        """There is none until the newcomers that this host refuses have left."""
        for each in others.values():
            is_newcomer = not each.num_teams and each.phase == "ready"
            if is_newcomer and (reason := rules.unreliability(self._recent_failures(each.identity))):
                self._refuse(each, reason)
                return ()
        return rules.proposal(self._own, others.values(), self._options.min_hosts)

    def _refuse(self, other: Status, reason: str) -> None:
        self._say(f"{other.member.label} is left out, because {reason}")
        self._publish(refusals={**self._own.refusals, other.member.ticket: reason})

    def _facts(self) -> dict[str, str]:
        options = self._options
        return {
            "the code of pushreduce": host_facts.digest(ascii(sorted(host_facts.code().items())).encode()),
            "--algorithm": options.algorithm or AUTO,
            "--setting": ascii(sorted(options.settings.items())),
            "the --seed of pushreduce run": str(options.seed),
            "--script-resumes": str(options.script_resumes),
        }

    def _compare_with(self, others: Statuses, *, has_begun: bool) -> None:
        for each in others.values():
            if each.phase == "ready" and (each.num_teams or not has_begun):
                pair = sorted([self._own, each], key=lambda status: status.precedence)
                if found := rules.difference(*pair):
                    raise _refusal(found, ends_job=True)

    def _end_with_failed_host(self, others: Statuses) -> None:
        has_begun = rules.has_begun([self._own, *others.values()])
        for each in others.values():
            if each.phase == "failed" and (each.num_teams or not has_begun):
                raise _failure_of(each)

    def _leave_if_unwanted(self, others: Statuses) -> None:
        for each in others.values():
            if reason := each.refusals.get(self._own.member.ticket):
                raise _refusal(f"this host is left out, because {reason}")
            if each.phase == "finished" and not self._own.num_teams:
                raise _refusal(
                    f"the job has ended without this host: take the model from {each.member.label}"
                )

    def _seat(self, script: Script, team: Team) -> None:
        self._publish(phase="training", team=team, num_teams=self._own.num_teams + 1)
        if self._own.resumption == "none":
            self._network.patience_seconds = outage.given_seconds() or outage.DEFAULT_SECONDS
        labels = dict(zip((each.name for each in team), rules.labels_of(team), strict=True))
        seats = [Seat(each.name, each.ticket, index) for each in team for index in range(each.num_ranks)]
        script.switchboard.seats = seats
        name = " ".join(each.ticket for each in team)
        hosts = [labels[each.host] for each in seats]
        for rank, seat in enumerate(seats):
            if seat.host == self._network.name:
                script.switchboard.tell(seat.local_rank, Place(name, rank, hosts))
        ranks = f", with {len(seats)} processes" * (len(seats) > len(team))
        self._say(f"training on {listed(labels.values(), 'and')}{' alone' * (len(team) == 1)}{ranks}")

    # -- during training -------------------------------------------------------------------------------------------

    def _train(self, script: Script) -> None:
        """Returns when the script has finished, or has stopped for a restart."""
        cause, error = "", None
        is_loss = False
        for others in self._ticks(script):
            if script.has_finished:
                return
            # After an interruption, an exit code is no error.
            if error is None and (error := self._error(script.reported_failure if cause else script.failure)):
                self._publish_failure(error.failed)
            loss = "the script has crashed on this host" if script.has_crashed else self._lost_member(others)
            is_loss = is_loss or bool(loss or error)
            if not (cause or error) and (cause := self._planned_stop(script, others) or loss):
                self._publish(phase="stopping", is_leaving=bool(self._signals))
                self._say(cause)
            if cause or error:
                script.interrupt(Interruption(is_loss, is_final=bool(self._signals or error)))
                if script.has_stopped or len(self._signals) > 1:
                    break
        if error is not None:
            raise error
        if self._own.resumption == "none" and not self._signals:
            raise _refusal(f"{cause}, and {_CANNOT_RESUME}", ends_job=True)
        gone = list(filter(self._is_gone, self._own.team))
        # If most seem to be gone, it is this host whose link has failed.
        for member in gone if 2 * len(gone) <= len(self._own.team) else ():
            if member.name in self._seen and not self._network.has_departed(member.name):
                self._failures[self._seen[member.name][0].identity].append(time.monotonic())
        if script.has_crashed and not self._signals:
            self._count_crash()

    def _error(self, own: Failed | None) -> _ExitError | None:
        if own is not None:
            return _ExitError(own, ends_job=True)
        members = (self._seen[each.name][0] for each in self._own.team if each.name in self._seen)
        return next((_failure_of(each) for each in members if each.phase == "failed"), None)

    def _is_gone(self, member: Member) -> bool:
        """The network has waited out a silence already, but a closed connection needs time to be made again."""
        if member == self._own.member or member.name in self._network.statuses():
            return False
        _, seen_at = self._seen.get(member.name, (None, 0.0))
        return self._network.has_departed(member.name) or time.monotonic() > seen_at + _SECONDS_TO_RECONNECT

    def _lost_member(self, others: Statuses) -> str:
        team = self._own.team
        for member, label in zip(team, rules.labels_of(team), strict=True):
            if self._is_gone(member):
                return f"{label} is lost"
            its = others.get(member.name)
            if its and (its.member != member or (its.phase != "ready" and its.team != team)):
                return f"{label} has left the team"
        return ""

    def _planned_stop(self, script: Script, others: Statuses) -> str:
        team = self._own.team
        if self._signals:
            return "stopping. A second signal ends the script at once"
        for member, label in zip(team, rules.labels_of(team), strict=True):
            if (its := others.get(member.name)) and its.phase == "stopping" and its.team == team:
                return self._lost_member(others) or f"{label} has stopped its script"
        if team[0] != self._own.member:
            return ""
        for each in others.values():
            if rules.has_to_leave(self._own, each):
                raise _refusal(f"this host is left out, because {each.refusals[self._own.member.ticket]}")
            if rules.wants_to_join(each, team) and self._admits(each, script):
                return f"{each.member.label} is ready to join"
        return ""

    def _admits(self, newcomer: Status, script: Script) -> bool:
        if newcomer.member.ticket in self._own.refusals:
            return False
        num_failures = self._recent_failures(newcomer.identity)
        reason = rules.obstacle(
            self._own, newcomer, num_failures, script.seconds_left, script.start_up_seconds
        )
        if reason:
            self._refuse(newcomer, reason)
        return not reason

    def _recent_failures(self, identity: str) -> int:
        return sum(time.monotonic() < each + _SECONDS_TO_FORGIVE for each in self._failures[identity])

    def _count_crash(self) -> None:
        self._failures[""].append(time.monotonic())
        if self._recent_failures("") >= MAX_FAILURES:
            raise _refusal(
                f"the script has been killed or has crashed {MAX_FAILURES} times on this host, which leaves the job: "
                "check whether it has run out of memory"
            )

    # -- the end ---------------------------------------------------------------------------------------------------

    def _leave_if_signalled(self) -> None:
        if self._signals:
            line = "pushreduce: stopped" + ". The same command resumes" * self._options.folder.is_dir()
            raise _ExitError(Failed(line, 128 + self._signals[0], is_printed=False), ends_job=False)

    def _finish(self) -> None:
        """Stays while other members may need this host's last messages, or need it as their relay."""
        self._publish(phase="finished")
        if not self._own.reports:
            self._say(f"finished. The job's reports are on {rules.labels_of(self._own.team)[0]}")
        for others in self._ticks():
            if self._signals or all(each.team != self._own.team for each in rules.active(others.values())):
                break
        folder = self._options.folder
        shutil.rmtree(folder, ignore_errors=True)  # Hosts may share it.
        with suppress(OSError):  # Other commands may have their folders there.
            folder.parent.rmdir()

    def _publish_failure(self, failed: Failed) -> None:
        text = failed.message[-_MAX_ERROR_LENGTH:].encode(errors="replace").decode()
        self._publish(phase="failed", error=text, exit_code=failed.exit_code)

    def _report(self, error: _ExitError) -> None:
        if not error.failed.is_printed:
            _print(error.failed.message)
        if not error.ends_job:
            return
        self._publish_failure(error.failed)
        deadline = time.monotonic() + _SECONDS_TO_TELL_OTHERS
        for others in self._ticks():
            if not rules.active(others.values()) or time.monotonic() > deadline:
                return


def _failure_of(other: Status) -> _ExitError:
    is_named = " (reported by " in other.error
    text = other.error if is_named else f"{other.error} (reported by {other.member.label})"
    return _ExitError(Failed(text, other.exit_code or 1, is_printed=False), ends_job=True)


def _print(text: str) -> None:
    """Another host's words must not control this terminal, which may also have been closed."""
    with suppress(OSError):
        sys.stderr.write("".join(each if each.isprintable() or each == "\n" else "?" for each in text) + "\n")
        sys.stderr.flush()
