"""Opens mailboxes and locked vectors after a self-test has shown that one-sided MPI works on this cluster.

This module sets the time limits of the self-tests (`checks.py`) and reports their failures.
"""

from __future__ import annotations

import math
from weakref import WeakSet

import numpy as np
import torch
from numpy.typing import DTypeLike

from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.interface.locked_vectors import LockedVectors
from pushreduce.communication.interface.mailbox import Mailbox, MailboxError
from pushreduce.communication.interface.topology import Topology
from pushreduce.communication.mpi.library import MPI
from pushreduce.communication.mpi.rma.checks import (
    LIMIT_SECONDS,
    LimitedWait,
    find_mailbox_problem,
    find_vector_problem,
    num_end_bytes,
)
from pushreduce.communication.mpi.rma.push_sum_window import PushSumWindow
from pushreduce.communication.mpi.rma.vector_windows import VectorWindows
from pushreduce.communication.mpi.rma.windows import OutOfWindowMemoryError
from pushreduce.communication.mpi.startup import mpi_start
from pushreduce.communication.runtime.emulated_host import this_host
from pushreduce.communication.runtime.environment import transport_settings
from pushreduce.communication.runtime.health import shutdown

_TEST_ELEMENTS = 8192
_tested: WeakSet[Communicator] = WeakSet()
"""The communicators that have passed the self-test of locked vectors."""


def open_mailbox(
    communicator: Communicator,
    ranks: MPI.Intracomm,
    topology: Topology,
    *,
    num_payload_bytes: int,
    num_slot_rounds: int,
) -> Mailbox:
    """Implements `Communicator.open_mailbox`. `ranks` is the MPI communicator behind `communicator`."""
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
        raise ValueError(_failure_message(communicator, str(error))) from error
    shutdown.before_shut_down(mailbox.free)
    wait.limit_seconds = LIMIT_SECONDS * this_host().time_stretch
    mailbox.send_ends_only(num_end_bytes(mailbox))
    if problem := find_mailbox_problem(mailbox, communicator.allgather):
        _fail(communicator, mailbox, problem)
    mailbox.restart()
    wait.limit_seconds = math.inf
    mailbox.count_bytes = communicator.count_bytes
    return mailbox


def open_vectors(communicator: Communicator, ranks: MPI.Intracomm, own: torch.Tensor) -> LockedVectors:
    """Implements `Communicator.open_vectors`. `ranks` is the MPI communicator behind `communicator`."""
    vector = own.detach().cpu().numpy()
    if communicator not in _tested:
        _test_vectors(communicator, ranks, vector.dtype)
        _tested.add(communicator)
    vectors = VectorWindows(ranks, vector, wait_until=communicator.wait_until, view=torch.from_numpy)
    shutdown.before_shut_down(vectors.free)
    vectors.count_bytes = communicator.count_bytes
    return vectors


def _test_vectors(communicator: Communicator, ranks: MPI.Intracomm, dtype: DTypeLike) -> None:
    """Runs the self-test of locked vectors, and raises ValueError if changes are lost."""
    wait = LimitedWait(communicator.wait_until)
    wait.limit_seconds = LIMIT_SECONDS * this_host().time_stretch
    try:
        trial = VectorWindows(ranks, np.zeros(_TEST_ELEMENTS, dtype), wait_until=wait)
    except OutOfWindowMemoryError:
        raise
    except ValueError as error:
        raise ValueError(_failure_message(communicator, str(error))) from error
    shutdown.before_shut_down(trial.free)
    if problem := find_vector_problem(trial, wait, communicator.allgather):
        _fail(communicator, trial, problem)
    trial.free()


def _fail(communicator: Communicator, opened: Mailbox | LockedVectors, problem: str) -> None:
    """Frees `opened` and raises ValueError. If it cannot be freed, this aborts the job."""
    try:
        opened.free()
    except MailboxError:  # An MPI call never returns, so no rank can exit normally.
        communicator.abort(f"error: {_failure_message(communicator, problem)}", shutdown.BAD_INPUT)
    raise ValueError(_failure_message(communicator, problem))


def _failure_message(communicator: Communicator, problem: str) -> str:
    library = mpi_start.mpi_library()
    where = "on one host" if communicator.local_size == communicator.size else "between hosts"
    other = "openmpi" if library.startswith("MPICH") else "mpich"
    variables = ", ".join(transport_settings()) or "default transport"
    return (
        f"one-sided MPI fails {where}: {problem} (MPI: {library}; {variables}); use MPICH 4 or later or Open MPI 5 or "
        f"later, for example with `pushreduce install-horovod --mpi {other}` in a new environment"
    )
