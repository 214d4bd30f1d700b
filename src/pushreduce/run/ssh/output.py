"""Chooses what the user sees of the hosts' logs: one host's output, and every host's errors with its name."""

from __future__ import annotations

import os
import re
import sys
import threading
from collections.abc import Mapping, Sequence

from pushreduce.run.ssh.connection import UnreachableError
from pushreduce.run.ssh.display import STARTING, WAITING_FOR_OTHERS, Display, last_form
from pushreduce.run.ssh.helper.agent_process import EVENTS, STDERR, STDOUT
from pushreduce.run.ssh.host import Host
from pushreduce.run.ssh.installation import missing_package
from pushreduce.run.ssh.messages import Report
from pushreduce.settings.error_text import listed
from pushreduce.settings.section import BAD_INPUT

_KEPT_CHARACTERS = 1 << 14
_NUM_LAST_LINES = 40
_WARNING = re.compile(r"pushreduce: (warning: .*)\n")
_TRACEBACK = "Traceback (most recent call last):"
_STATES = {
    "waiting": WAITING_FOR_OTHERS,
    "loading": STARTING,
    "ready": WAITING_FOR_OTHERS,
    "training": "running the script",  # It may load for a long time before its first step.
}


class Output:
    """Follows the host that reports. Each host's thread may call these methods."""

    def __init__(self, hosts: Sequence[Host], display: Display) -> None:
        self._display = display
        self._followed = hosts[0]
        self._errors = dict.fromkeys(hosts, "")
        """The end of each host's stderr."""
        self._drops: dict[Host, set[str]] = {host: set() for host in hosts}
        """The causes that have been shown since each host last answered."""
        self._shown: set[str] = set()
        """The warnings and errors so far, which other hosts may repeat."""
        self._exceptions: dict[Host, str] = {}
        """The errors with which the script itself has failed, unless a missing package explains them."""
        self._lock = threading.Lock()

    def show(self, host: Host, texts: Mapping[str, str]) -> None:
        """Takes the new text of each of a host's logs, after its report has been updated."""
        with self._lock:
            if self._drops[host]:
                self._drops[host].clear()
                self._display.say(f"{host.label} answers again")
            self._follow_if_reporting(host)
            self._errors[host] = (self._errors[host] + texts[STDERR])[-_KEPT_CHARACTERS:]
            warnings = [warning for warning in _WARNING.findall(texts[STDERR]) if self._is_new(warning)]
            for line in texts[EVENTS].splitlines():
                # An agent's warning may concern only its own host, which it then names.
                is_due = self._is_new(line) if line.startswith("warning: ") else host is self._followed
                if is_due:
                    self._display.say(line)
            if host is self._followed:
                self._display.show_output(sys.stdout, texts[STDOUT])
                self._display.show_output(sys.stderr, texts[STDERR])
            else:
                for line in warnings:
                    self._display.say(f"{host.label}: {line}")

    def show_report(self, host: Host) -> None:
        self._display.show_state(host.label, *_state_of(host.report))

    def _follow_if_reporting(self, host: Host) -> None:
        if host is self._followed or not _is_reporting(host):
            return
        followed = self._followed.report
        is_in_job = (
            self._followed.is_connected and followed.phase == "waiting" and host.report.phase == "loading"
        )
        if not (_is_reporting(self._followed) or is_in_job):
            self._display.end_output()
            self._display.say(f"the output comes from {host.label} now")
            self._followed = host

    def show_drop(self, host: Host, error: Exception) -> None:
        """Shows that a connection has ended, or why it cannot be made again."""
        with self._lock:
            # A link that is down fails in many ways, but any other cause needs the user.
            is_due = len(self._drops[host]) < 2 or not isinstance(error, UnreachableError)
            if is_due and str(error) not in self._drops[host]:
                self._drops[host].add(str(error))
                self._display.say(f"warning: {error}")
            self._display.show_state(host.label, "reconnecting")

    def show_restart(self, host: Host) -> None:
        self._errors[host] = ""
        self._display.show_state(host.label, "starting again")

    def show_end(self, host: Host) -> None:
        """Shows the error with which a host's agent has ended, unless another host has had the same."""
        self.show_report(host)
        if host.report.has_lease_expired:
            self._display.say(f"{host.label} has stopped, because it had not heard from this terminal")
        if (error := host.report.error) is None:
            return
        with self._lock:
            self._display.end_output()
            # pushreduce's own refusals say all in their message.
            is_refusal = error.exit_code == BAD_INPUT and "see its output" not in error.message
            lines = [] if is_refusal else _last_lines(self._errors[host])
            message = _last_lines(error.message)[-1] if _TRACEBACK in error.message else error.message
            if advice := missing_package(host, "\n".join([*_exceptions_in(lines), message])):
                self._display.print(f"error: {advice}")
                return
            if "see its output" in error.message or _TRACEBACK in error.message:
                self._exceptions[host] = "\n".join([*_exceptions_in(lines), message])
            if self._is_new("\n".join([*_exceptions_in(lines)[:1], message])):
                if host is not self._followed and lines:
                    self._display.print("\n".join(f"{host.label} | {line}" for line in lines))
                self._display.print(f"error: on {host.label}, {message.removeprefix('error: ')}")

    def show_what_hosts_lack(self) -> None:
        """Says what other hosts do not get, if the script has failed only there. Call it after all have ended."""
        if not self._exceptions or any(host.target.is_local for host in self._exceptions):
            return
        unpassed = (
            name
            for host, text in self._exceptions.items()
            for name in re.findall(r"\b[A-Z][A-Z0-9_]+\b", text)
            if name in os.environ and name not in host.target.variables
        )
        labels = listed(sorted(host.label for host in self._exceptions), "and")
        self._display.say(
            f"if the script works on this machine, it may need something that is not copied to {labels}: variables "
            f"(pass each, as in `--env {next(unpassed, 'HF_TOKEN')}`), caches and logins such as those of Hugging "
            "Face, or paths outside the working directory"
        )

    def _is_new(self, text: str) -> bool:
        is_new = text not in self._shown
        self._shown.add(text)
        return is_new


def _is_reporting(host: Host) -> bool:
    report = host.report
    has_left = report.exit_code is not None and report.phase not in ("finished", "failed")
    return host.is_connected and report.is_first and not has_left


def _state_of(report: Report) -> tuple[str, str]:
    """Returns the state and the details for a host's line."""
    if report.error:
        return "failed", ""
    if report.exit_code or report.phase == "failed":
        return "stopped", ""
    if report.phase == "training" and (used := report.utilisation):
        detail = f"{used.batch_share:.0%} of each batch, waiting {used.waiting_share:.0%} of the time"
        return "training", detail if used.speed_up is None else f"speed-up {used.speed_up:.2f}, {detail}"
    return _STATES.get(report.phase, report.phase), ""


def _last_lines(errors: str) -> list[str]:
    lines = [last_form(line) for line in errors.split("\n") if line.strip()]
    return lines[-_NUM_LAST_LINES:]


def _exceptions_in(lines: Sequence[str]) -> list[str]:
    """Returns the lines that end a traceback, or else the last line. A wrapper adds its own after the script's."""
    return [line for line in lines if re.match(r"[\w.]*(Error|Exception)\b", line)] or list(lines[-1:])
