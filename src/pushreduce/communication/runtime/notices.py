"""Prints pushreduce's lines while a script trains."""

from __future__ import annotations

import sys

from tqdm import tqdm

from pushreduce.communication.runtime.health.shutdown import say


def say_above_bars(message: str) -> None:
    """Prints a message on lines of its own, and draws the script's progress bars again below it."""
    # Creating tqdm's lock would fix the start method of multiprocessing, which the script may yet want to set.
    with tqdm.external_write_mode(file=sys.stderr, nolock=True):
        say(message)
