"""The user's terminal: the script's output, and below it a live line for each host. A log gets plain lines instead."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TextIO

from rich.console import Console, Group
from rich.filesize import decimal
from rich.live import Live
from rich.text import Text

from pushreduce.run.agent.terminal import printable
from pushreduce.settings.wrapping import wrapped

STARTING = "starting the script"
WAITING_FOR_OTHERS = "waiting for the others"
_REFRESH_SECONDS = 0.2
_SECONDS_BETWEEN_LOGGED_DETAILS = 30.0
_MAX_LABEL_WIDTH = 28


@dataclass
class _Line:
    """What is shown about one host."""

    state: str = ""
    detail: str = ""
    logged_at: float = 0.0


class Display:
    """Shows the script's output and the state of each host to the user.

    Any thread may call these methods. They ignore a closed output, so that the hosts can still be stopped.
    """

    def __init__(self, labels: Sequence[str]) -> None:
        self._lines = {label: _Line() for label in labels}
        self._unfinished: dict[TextIO, str] = {}
        """The script's last line on each stream while it has no end, as with a progress bar."""
        self._lock = threading.RLock()
        self._live: Live | None = None
        self._refreshed_at = 0.0

    @contextmanager
    def showing_hosts(self) -> Iterator[None]:
        """Returns a context in which a terminal has the live lines. Nothing else may write to it then."""
        console = Console(stderr=True)
        # The output of a pipe such as `tee` would land within the lines.
        if os.isatty(1) and os.isatty(2) and not console.is_dumb_terminal:
            self._live = Live(
                console=console,
                auto_refresh=False,
                transient=True,
                redirect_stdout=False,
                redirect_stderr=False,
            )
            self._live.start()
        try:
            yield
        finally:
            self.end_output()
            with self._writing():
                live = self._live
                self._live = None
                if live is not None:
                    live.stop()

    def say(self, line: str) -> None:
        """Prints one of pushreduce's own lines."""
        self.print(f"pushreduce: {line}")

    def print(self, text: str) -> None:
        """Prints lines. On a terminal, pushreduce's own break between words."""
        self._print_lines(sys.stderr, wrapped(printable(text)).split("\n"))

    def show_output(self, stream: TextIO, text: str) -> None:
        """Shows further output of the script. Of a line that was redrawn, only the last form stays."""
        with self._writing():
            *lines, rest = (self._unfinished.get(stream, "") + text).split("\n")
            self._unfinished[stream] = rest[rest.rstrip("\r").rfind("\r") + 1 :]
            lines = [last_form(line) for line in lines]
            if stream is sys.stderr:
                # The ranks write to a file, so they cannot wrap their lines. An "error: " may be the script's own.
                lines = [wrapped(line, prefixes=("pushreduce: ",)) for line in lines]
            self._print_lines(stream, lines)
            self._refresh()

    def end_output(self) -> None:
        """Ends the script's unfinished lines."""
        with self._lock:
            for stream, rest in list(self._unfinished.items()):
                if rest:
                    self.show_output(stream, "\n")

    def show_state(self, label: str, state: str, detail: str = "") -> None:
        """Replaces a host's line. A log gets each new state, and its details now and then."""
        if state == WAITING_FOR_OTHERS and len(self._lines) == 1:
            state = STARTING
        now = time.monotonic()
        with self._writing():
            line = self._lines[label]
            is_new = state != line.state or bool(detail and not line.detail)
            line.state = state
            line.detail = detail
            if self._live is not None:
                if is_new or now > self._refreshed_at + _REFRESH_SECONDS:
                    self._refresh()
            elif is_new or (detail and now > line.logged_at + _SECONDS_BETWEEN_LOGGED_DETAILS):
                line.logged_at = now
                self.say(f"{label}: {state} {detail}".rstrip())

    def progress(self, label: str, state: str, total_bytes: int) -> Callable[[int], None]:
        """Returns a function that adds bytes to a transfer, and shows it on a host's line."""
        began_at = time.monotonic()
        done = 0

        def count_bytes(num_bytes: int) -> None:
            nonlocal done
            done += num_bytes
            detail = f"{decimal(done)} of {decimal(total_bytes)}"
            if (seconds := time.monotonic() - began_at) > 1:
                detail += f" at {decimal(round(done / seconds))}/s"
            self.show_state(label, state, detail)

        return count_bytes

    def _print_lines(self, stream: TextIO, lines: Sequence[str]) -> None:
        if not lines:
            return
        with self._writing():
            if self._live is not None:
                self._live.console.print(Text("\n").join(map(Text.from_ansi, lines)), soft_wrap=True)
            else:
                # Python's own stream would keep what it cannot write, and change the exit code because of that.
                with open(stream.fileno(), "w", errors="backslashreplace", closefd=False) as file:
                    file.write("\n".join(lines) + "\n")

    def _refresh(self) -> None:
        if self._live is None:
            return
        self._refreshed_at = time.monotonic()
        rows = [Text.from_ansi(last_form(line)) for line in self._unfinished.values() if line.strip()]
        width = min(max(map(len, self._lines)), _MAX_LABEL_WIDTH)
        for label, line in self._lines.items():
            name = Text(label)
            name.truncate(width, overflow="ellipsis", pad=True)
            rows.append(Text.assemble((name.plain, "bold"), "  ", (line.state, "cyan"), " ", line.detail))
        for row in rows:
            row.truncate(self._live.console.width - 1, overflow="ellipsis")
        self._live.update(Group(*rows), refresh=True)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        with self._lock, suppress(OSError):
            yield


def last_form(line: str) -> str:
    """Returns what remains of a line that has been redrawn after carriage returns."""
    return line.rstrip("\r").rpartition("\r")[2]
