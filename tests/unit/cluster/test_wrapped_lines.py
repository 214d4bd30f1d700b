"""pushreduce's own lines on a narrow terminal and in a log."""

import fcntl
import os
import struct
import sys
import termios
import tty
from contextlib import redirect_stderr, suppress

import pytest

from pushreduce.communication.runtime.health.shutdown import say
from pushreduce.communication.runtime.notices import say_above_bars
from pushreduce.run.agent.terminal import Terminal
from pushreduce.run.ssh.display import Display

LINE = "the hosts compute their micro-batches at unequal speeds"
ROWS = "pushreduce: the hosts compute\n  their micro-batches at\n  unequal speeds\n"
WRITERS = {
    "agent": lambda: Terminal().say(LINE),
    "rank": lambda: say_above_bars(f"pushreduce: {LINE}"),
    "ssh": lambda: Display(["a"]).say(LINE),
    "rank over ssh": lambda: Display(["a"]).show_output(sys.stderr, f"\r \rpushreduce: {LINE}\n"),
}


def shown(write, columns=30):
    """Returns what a function writes to the standard error. That is a terminal, or a pipe if `columns` is None."""
    reader, writer = os.pipe() if columns is None else os.openpty()
    if columns is not None:
        tty.setraw(writer)
        fcntl.ioctl(writer, termios.TIOCSWINSZ, struct.pack("4H", 24, columns, 0, 0))
    with open(writer, "w") as stream, redirect_stderr(stream):
        write()
    data = b""
    with suppress(OSError):  # A terminal reports its end as an error.
        while chunk := os.read(reader, 1024):
            data += chunk
    os.close(reader)
    return data.decode()


@pytest.mark.parametrize("name", WRITERS)
def test_a_line_breaks_between_words_only_on_a_terminal_with_a_width(name):
    assert shown(WRITERS[name]) == ROWS
    assert shown(WRITERS[name], columns=None) == shown(WRITERS[name], columns=0) == f"pushreduce: {LINE}\n"


def test_each_line_of_a_notice_is_wrapped_by_itself():
    assert shown(lambda: say_above_bars(f"pushreduce: {LINE}\npushreduce: {LINE}")) == 2 * ROWS


@pytest.mark.parametrize(
    ("before", "command"),
    [
        ("error: it chose", "`--algorithm pipesgd --forecast`."),
        ("error: run:", 'ssh a "python -m pip install trl"'),
    ],
)
def test_a_command_stays_in_one_row(before, command):
    assert shown(lambda: say(f"{before} {command}")) == f"{before}\n  {command}\n"


def test_tracebacks_and_the_scripts_output_stay_as_they_are():
    traceback = f"Traceback (most recent call last):\n  {LINE}\nerror: {LINE}"
    assert shown(lambda: say(traceback)) == f"{traceback}\n"
    output = f"{LINE}\nwarning: {LINE}\n"
    assert shown(lambda: Display(["a"]).show_output(sys.stderr, output)) == output
