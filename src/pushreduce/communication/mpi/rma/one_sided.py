"""Opens what goes over one-sided MPI, once a rehearsal has shown that this MPI keeps its promises; else one line.

Owns the rehearsals' limits and the words of a refusal. The rehearsals: `mailbox_check.py`, `vector_check.py`.
"""

from __future__ import annotations

import math
from weakref import WeakSet

import mpi4py
import numpy as np
import torch
from numpy.typing import DTypeLike

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import LockedVectors
from pushreduce.communication.interface.mailbox import Mailbox, MailboxError
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.mpi.health import shutdown
from pushreduce.communication.mpi.rma.mailbox_check import (
    LIMIT_SECONDS,
    LimitedWait,
    find_problem,
    num_end_bytes,
)
from pushreduce.communication.mpi.rma.push_sum_window import PushSumWindow
from pushreduce.communication.mpi.rma.vector_check import find_problem as find_problem_of_vectors
from pushreduce.communication.mpi.rma.vector_windows import VectorWindows
from pushreduce.communication.mpi.rma.windows import OutOfWindowMemoryError
from pushreduce.communication.mpi.startup import mpi_start
from pushreduce.communication.mpi.startup.emulated_host import this_host
from pushreduce.communication.mpi.startup.environment import transport_settings

mpi4py.rc.initialize = False  # `mpi_start.py` starts MPI, with what it needs in the environment
from mpi4py import MPI  # noqa: E402

_REHEARSED_ELEMENTS = 8192
_rehearsed: WeakSet[Communicator] = WeakSet()
"""Whose vectors have been found to be sound."""


def open_mailbox(
    communicator: Communicator,
    ranks: MPI.Intracomm,
    topology: Topology,
    *,
    num_payload_bytes: int,
    num_slot_rounds: int,
) -> Mailbox:
    """See `Communicator.open_mailbox`; `ranks` are those of `communicator`."""
    wait = LimitedWait(communicator.wait_until)
    try:
        mailbox = PushSumWindow(
            ranks,
            topology,
            num_payload_bytes=num_payload_bytes,
            num_slot_rounds=num_slot_rounds,
            wait_until=wait,
        )
    except OutOfWindowMemoryError:
        raise
    except ValueError as error:
        raise ValueError(_refusal(communicator, str(error))) from error
    shutdown.before_shut_down(mailbox.free)
    wait.limit_seconds = LIMIT_SECONDS * this_host().time_stretch
    mailbox.send_ends_only(num_end_bytes(mailbox))
    if problem := find_problem(mailbox, communicator.allgather):
        _refuse(communicator, mailbox, problem)
    mailbox.restart()
    wait.limit_seconds = math.inf
    return mailbox


def open_vectors(communicator: Communicator, ranks: MPI.Intracomm, own: torch.Tensor) -> LockedVectors:
    """See `Communicator.open_vectors`; `ranks` are those of `communicator`."""
    vector = own.detach().cpu().numpy()
    if communicator not in _rehearsed:
        _rehearse(communicator, ranks, vector.dtype)
        _rehearsed.add(communicator)
    vectors = VectorWindows(ranks, vector, wait_until=communicator.wait_until, view=torch.from_numpy)
    shutdown.before_shut_down(vectors.free)
    return vectors


def _rehearse(communicator: Communicator, ranks: MPI.Intracomm, dtype: DTypeLike) -> None:
    """Raises ValueError where changes of vectors are lost."""
    wait = LimitedWait(communicator.wait_until)
    wait.limit_seconds = LIMIT_SECONDS * this_host().time_stretch
    try:
        trial = VectorWindows(ranks, np.zeros(_REHEARSED_ELEMENTS, dtype), wait_until=wait)
    except OutOfWindowMemoryError:
        raise
    except ValueError as error:
        raise ValueError(_refusal(communicator, str(error))) from error
    shutdown.before_shut_down(trial.free)
    if problem := find_problem_of_vectors(trial, wait, communicator.allgather):
        _refuse(communicator, trial, problem)
    trial.free()


def _refuse(communicator: Communicator, opened: Mailbox | LockedVectors, problem: str) -> None:
    """Always raises ValueError, or ends the run."""
    try:
        opened.free()
    except MailboxError:  # a call of MPI that never returns: no rank can end in order
        communicator.abort(f"error: {_refusal(communicator, problem)}", shutdown.BAD_INPUT)
    raise ValueError(_refusal(communicator, problem))


def _refusal(communicator: Communicator, problem: str) -> str:
    library = mpi_start.mpi_library()
    where = "on one host" if communicator.local_size == communicator.size else "between hosts"
    other = "openmpi" if library.startswith("MPICH") else "mpich"
    variables = ", ".join(transport_settings()) or "default transport"
    return (
        f"one-sided MPI fails {where}: {problem}; MPI: {library}; {variables}; use MPICH from 4 or Open MPI from 5 "
        f"on, such as scripts/setup.sh --mpi {other}"
    )
