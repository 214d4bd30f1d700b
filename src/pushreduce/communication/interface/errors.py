"""Errors that the user can fix. After `pushreduce.init()`, an uncaught one ends the job in one line, with code 2."""

from __future__ import annotations


class UsageError(ValueError):
    """A mistake in the user's script or settings. Its message is one line with the cause and the remedy."""


class CoordinationError(UsageError, RuntimeError):
    """Ranks made different collective calls."""


class TimeLimitError(CoordinationError):
    """A rank has waited for the others longer than the time limit allows. They know nothing of it."""


class RankEndedError(RuntimeError):
    """This rank waits for another one that has ended."""
