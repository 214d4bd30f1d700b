"""How a program ends: without delay, quietly where its reader has gone (`scripts/plan ... | head`), and leaving nothing
half made where a signal or a mistake ends it."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import NoReturn

from pushreduce.settings.error_text import in_one_line

BAD_INPUT = 2
"""Exit code: what is wrong can be put right by who has started the program."""
CLOSED_PIPE = 128 + signal.SIGPIPE
"""Exit code: that of a shell for a program that the signal ended."""


def run(main: Callable[[], object]) -> None:
    """Runs `main`, and ends the process with what it returns (None: 0), or quietly where nobody reads any more."""
    code: object = 0
    try:
        try:
            code = main()
        finally:
            sys.stdout.flush()  # here, since at the interpreter's end nothing could be done about it
            gc.freeze()  # else it looks there for garbage in all that torch has imported: a second of every rank
    except BrokenPipeError:
        # What is still buffered would be written at the end, and fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(CLOSED_PIPE)
    sys.exit(code if isinstance(code, int) else 0)


@contextmanager
def clean_exit(program: str) -> Iterator[None]:
    """Around all that a program of one process does, in its main thread.

    A mistake in what it was given (ValueError, OSError) becomes one line, and exit code 2. SIGINT, SIGTERM and SIGHUP
    end it without a word, after whatever is open inside has removed its unfinished files.
    """
    received: list[int] = []

    def stop(number: int, _: FrameType | None) -> NoReturn:
        received.append(number)
        raise KeyboardInterrupt

    stopping = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    # What is ignored stays so: `nohup`, and jobs in the background of a script.
    before = {
        each: signal.signal(each, stop) for each in stopping if signal.getsignal(each) != signal.SIG_IGN
    }
    try:
        yield
    except BrokenPipeError:
        raise
    except (OSError, ValueError) as error:
        print(f"{program}: {in_one_line(error)}", file=sys.stderr)
        sys.exit(BAD_INPUT)
    except KeyboardInterrupt:
        # As a shell wants it: a script that has started the program ends, too.
        signal.signal(received[0], signal.SIG_DFL)
        signal.raise_signal(received[0])
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)
