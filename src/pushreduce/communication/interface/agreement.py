"""Raises an error that one rank finds on all ranks, so that no rank waits for another one that has exited.

This applies to errors that the user can fix: bad input (ValueError), problems with files and disks (OSError), and a
lack of memory. Any other exception is a bug, which propagates and ends the job.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from typing import cast

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.errors import UsageError
from pushreduce.settings.error_text import explain_missing_extras, in_one_line

_NO_MEMORY = re.compile("can't allocate memory|out of memory|Storage size calculation overflowed")
"""Matches the RuntimeErrors with which torch reports a lack of memory."""


class AgreedError(UsageError):
    """An error that the user can fix. It is raised on all ranks, with the same one-line message."""


def agree[T](communicator: Communicator, action: Callable[[], T]) -> list[T]:
    """Calls `action()` on every rank and returns all results in rank order. This is a collective call.

    The results must be small and picklable.

    Raises:
        AgreedError: on all ranks, if `action` raised a ValueError, OSError or MemoryError on any of them. It has the
            message of the lowest such rank, and names that rank's host unless all ranks have the same error.
    """
    outcome: T | AgreedError
    try:
        with explain_missing_extras():
            outcome = action()
    except AgreedError as error:
        outcome = error
    except (ValueError, OSError) as error:
        outcome = AgreedError(in_one_line(error))
    except (MemoryError, RuntimeError) as error:
        if isinstance(error, RuntimeError) and not _NO_MEMORY.search(str(error)):
            raise
        outcome = AgreedError("there is not enough memory: choose something smaller")
    outcomes = communicator.allgather(outcome)
    errors = {rank: of_rank for rank, of_rank in enumerate(outcomes) if isinstance(of_rank, AgreedError)}
    if not errors:
        return cast(list[T], outcomes)
    rank = min(errors)
    is_everywhere = len(errors) == len(outcomes) and len(set(map(str, errors.values()))) == 1
    if is_everywhere or not communicator.is_real or communicator.local_size == communicator.size:
        raise errors[rank]
    hosts = communicator.allgather(communicator.host_label or socket.gethostname())
    raise type(errors[rank])(f"{errors[rank]} (reported by {hosts[rank]})")


def agree_with_root[T](communicator: Communicator, action: Callable[[], T]) -> T:
    """Calls `action()` on rank 0 only and returns its result on all ranks. It is collective and raises like `agree`."""
    results = agree(communicator, action if communicator.rank == 0 else lambda: None)
    return cast(T, results[0])


def build_on_all[T](communicator: Communicator, build: Callable[[], T]) -> T:
    """Returns this rank's result of `build()`, which need not be picklable. It is collective, like `agree`."""
    built: list[T] = []
    agree(communicator, lambda: built.append(build()))
    return built[0]
