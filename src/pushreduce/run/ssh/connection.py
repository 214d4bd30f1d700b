"""The ssh process of one host, which carries the requests to its helper and its tunnels."""

from __future__ import annotations

import importlib
import inspect
import os
import re
import select
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from pushreduce.communication.interface.errors import UsageError
from pushreduce.run.ssh import helper
from pushreduce.run.ssh.helper.wire import GREETING, Wire
from pushreduce.run.ssh.targets import Target
from pushreduce.settings.ssh_config import SshConfig

_OPTIONS = (
    # Tunnels are added to this very connection, so it must not go through a master of the user's.
    "ControlMaster=yes",
    "ControlPersist=no",
    # The user's entry for the host may be meant for an interactive login.
    "ClearAllForwardings=yes",
    "RemoteCommand=none",
    "RequestTTY=no",
    "LogLevel=ERROR",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=4",
)
# ssh stays in the terminal's process group, so that it can ask for a password. It must outlast Ctrl-C, however.
_IGNORING_SIGNALS = ("sh", "-c", 'trap "" INT HUP; exec "$@"', "sh")
_SSH_FAILED = 255
_NO_SUCH_PROGRAM = (126, 127)
_OLD_PYTHON = 3
_SECONDS_TO_ANSWER = 30
_SECONDS_TO_END = 5
_SECONDS_TO_LOG_IN = 40
"""The longest wait for Python to start. A login that waits for input cannot be told from a slow one."""
_POLL_SECONDS = 0.2
_FIRST_WORDS = "python awaits the helper"
"""What the host's Python prints first. It does so in capitals, because a login may echo the command."""
_KEPT_BYTES = 1 << 14
_MAX_QUOTED_LENGTH = 400
_LOADER = """
sys.path[:] = filter(None, sys.path)
import types
for name, source in {sources!a}:
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
module.serve({folder!a})
"""


class HostError(UsageError):
    """A host cannot do what it was asked to. The message names it, the cause and the remedy."""


class UnreachableError(HostError):
    """The host or its link is down, which may pass."""


class LoginError(HostError):
    """ssh might get further if it could ask the user."""


class HostKeyError(LoginError):
    """A host's key is unknown or has changed. Only the user may accept it."""


class Connection:
    """A connection that can be opened again after it has ended. Its methods raise HostError.

    One thread at a time may use it, and any may call `close`.

    Args:
        folder: The job's folder on the host.
        private: A new directory on this machine, for ssh's sockets and its errors.
    """

    def __init__(self, target: Target, folder: str, private: Path) -> None:
        self._target = target
        self._folder = folder
        private.mkdir()
        self._control = private / "ssh"
        self._errors = private / "errors"
        self.tunnel_entry = private / "agent"
        """The socket on this machine that leads to the host's agent after `forward_to_host`."""
        self._process: subprocess.Popen[bytes] | None = None
        self._is_closed = False
        self._login_output: bytes | None = None
        """The end of what the login has printed to stdout, or None once Python has started."""

    def open(self, *, may_ask: bool = False) -> None:
        """Starts the helper. With `may_ask`, ssh may ask for a password or about a new host key."""
        self._end_process()
        self._control.unlink(missing_ok=True)
        self.tunnel_entry.unlink(missing_ok=True)
        program = _helper_program(self._folder)
        with self._errors.open("wb") as errors:
            self._process = process = subprocess.Popen(
                self._command(len(program), may_ask=may_ask),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                start_new_session=not may_ask,
            )
        if self._is_closed:
            self._end_process()
        assert process.stdin is not None
        assert process.stdout is not None
        self._wire = Wire(process.stdout, process.stdin)
        with self._explaining_end():
            # A login that reads its input would take the program for an answer, or run it as shell commands.
            self._await_python(process.stdout.fileno(), may_ask=may_ask)
            process.stdin.write(program)
            process.stdin.flush()
            if not any(line.endswith(GREETING) for line in process.stdout):
                raise ConnectionError

    def _await_python(self, stdout: int, *, may_ask: bool) -> None:
        """Reads the login's output until Python has started. It raises ConnectionError if the output ends."""
        self._login_output = b""
        began_at = opened_at = time.monotonic()
        while _FIRST_WORDS.upper().encode() not in self._login_output:
            if self._target.is_local or self._is_connecting(time.monotonic() - opened_at, may_ask=may_ask):
                began_at = time.monotonic()
            if time.monotonic() > began_at + _SECONDS_TO_LOG_IN:
                errors = self._errors.read_text(errors="replace")
                self._end_process()
                event = f"has not started Python within {_SECONDS_TO_LOG_IN} s"
                raise UnreachableError(
                    f"{_about_login(self._target, event, self._login_output, errors)}. A login file such as ~/.bashrc "
                    "may ask a question or start another shell only if it has a terminal"
                )
            if select.select([stdout], [], [], _POLL_SECONDS)[0]:
                if not (data := os.read(stdout, _KEPT_BYTES)):
                    raise ConnectionError
                self._login_output = self._login_output[-_KEPT_BYTES:] + data
        self._login_output = None

    def _is_connecting(self, seconds: float, *, may_ask: bool) -> bool:
        """Returns whether ssh, after so many seconds, has not been let in yet and may still take its time."""
        # The user may take any time for a password. ssh creates its socket once it has been let in.
        return not self._control.exists() and (may_ask or seconds < self._config.connect_seconds)

    @cached_property
    def _config(self) -> SshConfig:
        return SshConfig.parse(self._run_ssh("-G", *self._target.ssh_words).stdout)

    def _command(self, program_bytes: int, *, may_ask: bool) -> list[str]:
        starter = (
            f'import sys; sys.stdout.write("{_FIRST_WORDS}".upper()); sys.stdout.flush(); '
            f"sys.version_info < (3, 15) and sys.exit({_OLD_PYTHON}); "
            f"exec(sys.stdin.buffer.read({program_bytes}))"
        )
        if self._target.is_local:
            return [sys.executable, "-c", starter]
        # The shell must expand the ~, because a login may have left the home directory.
        home = "~/" if self._target.python.startswith("~/") else ""
        python = home + shlex.quote(self._target.python.removeprefix(home))
        options = [*_OPTIONS] if may_ask else [*_OPTIONS, "BatchMode=yes"]
        # The timeout includes the login to a jump host, which may ask for a password too.
        if not (may_ask and self._config.has_proxy):
            options.append(f"ConnectTimeout={self._config.connect_seconds}")
        ssh = [
            "ssh",
            "-S",
            str(self._control),
            *(f"-o{option}" for option in options),
            *self._target.ssh_words,
        ]
        return [*_IGNORING_SIGNALS, *ssh, f"{python} -c {shlex.quote(starter)}"]

    def ask(self, request: str, *arguments: object, transfer: Callable[[Wire], None] | None = None) -> Any:
        """Returns the result of a method of `Helper`.

        Args:
            transfer: Sends or receives the files that travel between the request and its answer.
        """
        with self._explaining_end():
            self._wire.write_json([request, arguments])
            if transfer is not None:
                transfer(self._wire)
            return self._wire.read_json()

    def host_name(self) -> str:
        """Returns the name or address that the user's configuration of ssh gives the host."""
        return self._config.values.get("hostname", self._target.name)

    def forward_to_host(self, port: int) -> None:
        """Leads `tunnel_entry` to a port of the host."""
        self._forward("-L", f"{self.tunnel_entry}:127.0.0.1:{port}")

    def forward_from_host(self, destination: str) -> int:
        """Returns a new port on the host's loopback, which leads to an address or a socket on this machine."""
        return int(self._forward("-R", f"127.0.0.1:0:{destination}"))

    def _forward(self, *words: str) -> str:
        done = self._run_ssh("-F", os.devnull, "-S", str(self._control), "-O", "forward", *words, "host")
        if done.returncode:
            raise refusal_of_tunnels(self._target)
        return done.stdout

    def _run_ssh(self, *words: str) -> subprocess.CompletedProcess[str]:
        try:
            return subprocess.run(
                ["ssh", *words],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                errors="replace",
                timeout=_SECONDS_TO_ANSWER,
                start_new_session=True,
            )
        except subprocess.TimeoutExpired:
            raise UnreachableError(f"{self._target.label} does not answer: check its link") from None

    def close(self) -> None:
        """Ends the connection for good. A request in another thread then raises HostError."""
        self._is_closed = True
        self._end_process()

    def _end_process(self) -> None:
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(_SECONDS_TO_END)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    @contextmanager
    def _explaining_end(self) -> Iterator[None]:
        try:
            yield
        except ConnectionError:
            assert self._process is not None
            assert self._process.stdin is not None
            # The garbage collector would otherwise try to send what is left of a request, and print the error.
            with suppress(BrokenPipeError):
                self._process.stdin.close()
            # ssh outlasts the helper for as long as a tunnel is in use.
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_SECONDS_TO_END)
            errors = self._errors.read_text(errors="replace")
            raise _explained(self._target, self._process.returncode, errors, self._login_output) from None


def refusal_of_tunnels(target: Target) -> HostError:
    return HostError(
        f"the hosts cannot reach each other, and the ssh server of {target.label} allows no tunnel: set "
        "AllowTcpForwarding there, or use --hosts with an open port"
    )


def _helper_program(folder: str) -> bytes:
    sources = [(name, inspect.getsource(importlib.import_module(name))) for name in helper.MODULES]
    return _LOADER.format(sources=sources, folder=folder).encode()


def _explained(target: Target, exit_code: int | None, errors: str, login_output: bytes | None) -> HostError:
    """Returns the error of a connection that has ended, given what ssh and the helper have printed.

    Args:
        login_output: What the login has printed to stdout, or None if Python has started.
    """
    label = target.label
    # ssh also prints a line for each call through a tunnel that has found no agent.
    lines = [
        line for line in errors.splitlines() if line and not line.startswith(("connect_to ", "channel "))
    ]
    last_line = lines[-1].removeprefix("ssh: ").rstrip(". ") if lines else "the connection has ended"
    login = shlex.join(["ssh", *target.ssh_words])
    was_killed = exit_code is not None and exit_code < 0
    has_ssh_failed = exit_code == _SSH_FAILED or was_killed
    if login_output is None or target.is_local:
        if exit_code == _OLD_PYTHON:
            return HostError(f"{label} has a Python before 3.15: name a newer one with --python {label}=PATH")
        if not has_ssh_failed:
            return HostError(f"on {label}, {last_line}")
    elif exit_code in _NO_SUCH_PROGRAM and os.path.basename(target.python) in errors:
        return HostError(f"{label} has no Python {target.python!r}: name one with --python {label}=PATH")
    elif not has_ssh_failed or (login_output and not errors and not was_killed):
        return HostError(_about_login(target, "has ended without starting Python", login_output, errors))
    elif "IDENTIFICATION HAS CHANGED" in errors:
        return HostKeyError(
            f"the host key of {label} has changed, as it does when a container is wiped. If you expect that, run "
            f"`{_removal_of_key(target, errors)}`, and then accept the new key with `{login}`"
        )
    elif "Host key verification failed" in errors:
        return HostKeyError(f"the host key of {label} is not known: run `{login}` once, and accept it")
    elif "Permission denied (" in errors or "authentication failures" in errors:
        copy = shlex.join(["ssh-copy-id", *target.ssh_words])
        return LoginError(f"{label} refuses your key: load it with `ssh-add`, or install it with `{copy}`")
    if not lines:
        return UnreachableError(f"the connection to {label} has dropped")
    return UnreachableError(f"{label} cannot be reached ({last_line}): check that `{login}` works")


def _about_login(target: Target, event: str, output: bytes, errors: str) -> str:
    """Returns the message for a login that has not run the command, with the end of both of its outputs."""
    without_colours = (
        re.sub(r"\x1b\[[0-9;]*m", "", text) for text in (output.decode(errors="replace"), errors)
    )
    ends = (" ".join(text.split())[-_MAX_QUOTED_LENGTH:] for text in without_colours)
    printed = " and ".join(f'"{end}"' for end in ends if end) or "nothing"
    test = shlex.join(["ssh", *target.ssh_words, "echo", "ok"])
    return f"the login to {target.label} {event}, and has printed {printed}: make `{test}` print ok by itself"


def _removal_of_key(target: Target, errors: str) -> str:
    """Returns the command that forgets a host's old key. ssh's errors know of aliases, jump hosts and other files."""
    by_entry = target.name if target.port in (None, "22") else f"[{target.name}]:{target.port}"
    name = re.search(r"""(?:^Host key for |ssh-keygen .* -R ['"]?)([^\s'"]+)""", errors, re.MULTILINE)
    file = re.search(r"^Offending \S+ key in (.+):[0-9]+$", errors, re.MULTILINE)
    return shlex.join(["ssh-keygen", "-R", name[1] if name else by_entry, *(["-f", file[1]] if file else [])])
