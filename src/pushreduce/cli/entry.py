"""Exit handling for all commands.

A command exits without delay, stays quiet if its output pipe is closed (`pushreduce plan ... | head`), and leaves no
partial files after a signal or a mistake.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

from pushreduce.frozen_objects import freeze_objects
from pushreduce.settings.error_text import MissingExtraError, explain_missing_extras, in_one_line
from pushreduce.settings.section import BAD_INPUT
from pushreduce.settings.wrapping import wrapped

CLOSED_PIPE = 128 + signal.SIGPIPE
"""The exit code after the output pipe was closed. A shell reports the same for a program that SIGPIPE ended."""


def run(main: Callable[[], object]) -> None:
    """Runs `main` and exits with the code that it returns, or with 0. A closed output pipe causes no traceback."""
    try:
        try:
            with explain_missing_extras():
                code = main()
        except MissingExtraError as error:
            fail(str(error))
        finally:
            sys.stdout.flush()  # At interpreter exit, a failed flush could not be handled.
            # At exit, the garbage collector would spend a second on the objects that torch has imported.
            freeze_objects()
    except BrokenPipeError:
        # Output that is still buffered would be written at exit, and would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(CLOSED_PIPE)
    sys.exit(code if isinstance(code, int) else 0)


@contextmanager
def importing() -> Iterator[None]:
    """Wraps large imports. Their objects stay, so the garbage collector's passes would only add a third to the time."""
    gc.disable()
    try:
        yield
    finally:
        freeze_objects()
        gc.enable()


def fail(message: str, exit_code: int = BAD_INPUT) -> NoReturn:
    """Prints an error message and exits."""
    sys.stderr.write(wrapped(f"error: {message}") + "\n")
    sys.exit(exit_code)


@contextmanager
def clean_exit(program: str) -> Iterator[None]:
    """Wraps the work of a single-process command. It must be used in the main thread.

    A ValueError or OSError becomes one line that starts with `program`, and exit code 2. SIGINT, SIGTERM and SIGHUP
    end the process silently, after the context managers inside the block have removed their unfinished files.
    """
    received: list[int] = []

    def stop(number: int, _: FrameType | None) -> NoReturn:
        received.append(number)
        raise KeyboardInterrupt

    stopping = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    # Ignored signals stay ignored, as `nohup` and the background jobs of a script require.
    before = {
        number: signal.signal(number, stop)
        for number in stopping
        if signal.getsignal(number) != signal.SIG_IGN
    }
    try:
        yield
    except BrokenPipeError:
        raise
    except (OSError, ValueError) as error:
        print(f"{program}: {in_one_line(error)}", file=sys.stderr)
        sys.exit(BAD_INPUT)
    except KeyboardInterrupt:
        # Dying from the signal makes a shell script that started this program stop too.
        signal.signal(received[0], signal.SIG_DFL)
        signal.raise_signal(received[0])
    finally:
        for signal_number, handler in before.items():
            signal.signal(signal_number, handler)
