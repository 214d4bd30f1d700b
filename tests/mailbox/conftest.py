"""Tests of the mailbox over real MPI windows. They need mpi4py and a launcher, but neither torch nor Horovod.

    mpirun -np 4 python -m pytest tests/mailbox

Every rank runs every test and checks its own results. A failure on any rank ends all ranks.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from pushreduce.communication.interface.topology import Topology, build_topology
from pushreduce.communication.mpi.rma.checks import LimitedWait
from pushreduce.communication.mpi.startup import mpi_settings, mpi_start
from pushreduce.communication.runtime.health import shutdown
from pushreduce.communication.runtime.launch import this_launch

HANGS_AFTER_SECONDS = 60.0
_LAUNCHED = this_launch().num_ranks >= 2


def pytest_configure(config: pytest.Config) -> None:
    if _LAUNCHED:
        mpi_start.rank_without_horovod()  # starts MPI


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        # The hook also gets the tests of other directories.
        if not _LAUNCHED and Path(__file__).parent in item.path.parents:
            item.add_marker(
                pytest.mark.skip(reason="needs two ranks: mpirun -np 2 python -m pytest tests/mailbox")
            )


@pytest.hookimpl(trylast=True)
def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    # Abort on a failure, because the other ranks would wait for this one.
    if report.failed and _LAUNCHED:
        shutdown.abort(f"{report.nodeid} failed\n{report.longreprtext}", 1)


def wait_until(predicate: Callable[[], bool], timeout_seconds: float) -> bool:
    """Works like `Communicator.wait_until`, but fails instead of hanging."""
    start, pause = time.monotonic(), 20e-6
    while not predicate():
        waited = time.monotonic() - start
        if waited >= timeout_seconds:
            return False
        assert waited < HANGS_AFTER_SECONDS, "the wait hangs"
        time.sleep(pause)
        pause = min(2 * pause, 1e-3)
    return True


class Ranks:
    """This rank's position in the job, and helpers that communicate with the other ranks."""

    def __init__(self) -> None:
        from mpi4py import MPI

        self.world = MPI.COMM_WORLD.Dup()
        self.rank, self.size = self.world.rank, self.world.size
        self.num_ranks_here = self.world.Split_type(MPI.COMM_TYPE_SHARED).size
        self.in_place = True
        """Whether new mailboxes write directly into the slots if all ranks are on one host."""
        self.allgather(None)  # The first call holds the GIL, so make it before a mailbox is open.

    def allgather(self, value: Any) -> list[Any]:
        return self.world.allgather(value)

    def open(
        self,
        topology: Topology | str = "ring",
        *,
        num_payload_bytes: int = 64,
        num_slot_rounds: int = 2,
        kind: type | None = None,
    ) -> Any:
        """Opens a `PushSumWindow`, or the class `kind`. Its attribute `limited` is its `LimitedWait`."""
        from mpi4py import MPI

        from pushreduce.communication.mpi.rma.push_sum_window import PushSumWindow

        if isinstance(topology, str):
            topology = build_topology(topology, self.size)
        limited = LimitedWait(wait_until)
        mailbox = (kind or PushSumWindow)(
            self.world,
            topology,
            num_payload_bytes=num_payload_bytes,
            num_slot_rounds=num_slot_rounds,
            wait_until=limited,
            in_place=self.in_place,
        )
        mailbox.limited = limited
        # Open MPI 4 cannot create shared windows when it uses UCX for the other windows.
        if mpi_settings.library_name(MPI.Get_library_version()) != "openmpi 4":
            assert mailbox.is_in_place == (self.in_place and self.num_ranks_here == self.size)
        return mailbox


@pytest.fixture(scope="session")
def all_ranks() -> Iterator[Ranks]:
    yield Ranks()
    sys.stdout.flush()


@pytest.fixture(params=["in place", "by puts"])
def ranks(request: pytest.FixtureRequest, all_ranks: Ranks) -> Ranks:
    """Runs each test in place and with puts, because ranks on one host would not use the path between hosts."""
    all_ranks.in_place = request.param == "in place"
    if all_ranks.in_place and all_ranks.num_ranks_here < all_ranks.size:
        pytest.skip("needs all ranks on one host")
    return all_ranks
