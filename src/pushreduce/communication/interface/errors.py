"""Errors that the user can fix. After `pushreduce.init()`, an uncaught one prints one line and exits with code 2."""

from __future__ import annotations


class UsageError(ValueError):
    """A mistake in the user's script or settings. Its message is one line with the cause and the remedy."""


class CoordinationError(UsageError, RuntimeError):
    """Ranks made different collective calls."""


class TimeLimitError(CoordinationError):
    """A rank has waited for the others for longer than the time limit. It is raised on that rank only."""


class NoLockedVectorsError(UsageError):
    """An algorithm needs to lock other ranks' memory, which the job's backend cannot do."""


class JoinError(UsageError):
    """A host cannot take part in a job whose hosts come and go. It is raised on the host's first rank only."""


class RankEndedError(RuntimeError):
    """This rank is waiting for a rank that has already exited."""


class CorruptMessageError(RuntimeError):
    """A compressed message does not have the length that its receiver expects."""
