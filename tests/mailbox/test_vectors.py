"""Locked vectors over real windows. Concurrent changes run one at a time, and none is lost."""

from __future__ import annotations

import re
import threading
import time

import numpy as np
import pytest

pytest.importorskip("mpi4py.MPI", exc_type=ImportError)

from conftest import wait_until

from pushreduce.communication.mpi.rma.checks import LimitedWait, find_vector_problem
from pushreduce.communication.mpi.rma.vector_windows import VectorWindows

NUM_CHANGES = 40


def open_vectors(ranks, num_elements, kind=VectorWindows):
    return kind(ranks.world, np.zeros(num_elements), wait_until=wait_until)


def wait_for(change):
    assert wait_until(change.done, 60.0)


@pytest.mark.parametrize("num_elements", [1, 1000, 300_001])
def test_no_change_is_lost_under_random_delays(all_ranks, num_elements):
    """Each rank adds random amounts to the vectors of random ranks, several at a time, with pauses in between."""
    rank, size = all_ranks.rank, all_ranks.size
    random = np.random.default_rng([num_elements, rank])
    vectors = open_vectors(all_ranks, num_elements)
    torn, added, numbers = [], np.zeros(size), [[] for _ in range(size)]

    def add(amount):
        def function(vector):
            torn.extend([amount] if vector.min() != vector.max() else [])
            time.sleep(random_delays.exponential(1e-4))
            vector += amount
            return True

        return function

    random_delays = np.random.default_rng([num_elements, rank, 1])  # for the helper thread
    for _ in range(NUM_CHANGES // 4):
        in_flight = []
        for owner in random.integers(size, size=4).tolist():
            amount = int(random.integers(1, 100))
            in_flight.append((owner, vectors.change(owner, add(amount))))
            added[owner] += amount
        time.sleep(random.exponential(1e-3))
        for owner, change in in_flight:
            wait_for(change)
            numbers[owner].append(change.number)
    all_added, all_numbers = zip(*all_ranks.allgather((added, numbers)), strict=True)
    found = []
    last = vectors.change(rank, lambda vector: found.append(vector.copy()))
    wait_for(last)
    assert not torn
    assert (found[0] == sum(all_added)[rank]).all()
    own_numbers = sorted(number for numbers in all_numbers for number in numbers[rank])
    assert [*own_numbers, last.number] == list(range(vectors.num_changed))
    vectors.free()


def test_a_computing_owner_does_not_block_other_ranks(all_ranks, tmp_path):
    """Rank 0 computes until the others have changed its vector. Only a thread like Horovod's calls MPI on that rank."""
    rank, size = all_ranks.rank, all_ranks.size
    folder = all_ranks.allgather(tmp_path)[0]
    vectors = open_vectors(all_ranks, 1000)
    has_ended = threading.Event()

    def enter_mpi():
        while not has_ended.wait(1e-3):
            all_ranks.world.Iprobe()

    def add(vector):
        vector += 1
        return True

    if rank == 0:
        thread = threading.Thread(target=enter_mpi)
        thread.start()
        begin = time.monotonic()
        while len(list(folder.iterdir())) < size - 1 and time.monotonic() < begin + 30.0:
            np.ones(1000).sum()
        has_ended.set()
        thread.join()
        assert vectors.num_changed == NUM_CHANGES * (size - 1), "the others wait for this rank"
    else:
        for _ in range(NUM_CHANGES):
            wait_for(vectors.change(0, add))
        (folder / str(rank)).touch()
    vectors.free()


# -- the self-test --


class Lossy(VectorWindows):
    """Vectors that lose the puts of rank 1."""

    def _transfer(self, begin, buffer, owner):
        if self.rank != 1 or begin.__name__ != "Rput":
            yield from super()._transfer(begin, buffer, owner)


class Stuck(VectorWindows):
    """Vectors on which the changes of rank 1, and those queued behind them, wait for `is_released`."""

    is_released = False

    def _run_change(self, change):
        while self.rank == 1 and not self.is_released:
            yield False
        yield from super()._run_change(change)


@pytest.mark.parametrize(
    ("kind", "limit_seconds", "message"),
    [
        (VectorWindows, 30.0, "^$"),
        (Lossy, 30.0, r"additions to the vector of rank \d were lost or torn"),
        (Stuck, 1.0, r"rank \d: a wait timed out after 1 s"),
    ],
)
def test_the_self_test_finds_lost_and_stuck_changes(all_ranks, kind, limit_seconds, message):
    vectors = open_vectors(all_ranks, 1000, kind)
    wait = LimitedWait(wait_until)
    wait.limit_seconds = limit_seconds
    problems = all_ranks.allgather(find_vector_problem(vectors, wait, all_ranks.allgather))
    vectors.is_released = True
    vectors.free()
    assert len(set(problems)) == 1
    assert re.search(message, problems[0])
