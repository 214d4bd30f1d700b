"""Tests `LockedVectors` on its MPI and simulated implementations. Changes to a vector must always be serialised."""

from __future__ import annotations

import numpy as np
import pytest
import torch

LONGER_THAN_A_MESSAGE = 300_001  # float64: 2.4 MB


def read(communicator, vectors, owner):
    """Returns a copy of the vector of `owner`."""
    copies = []

    def look(vector):
        copies.append(vector.clone())
        return False

    communicator.wait_until(vectors.change(owner, look).done)
    return copies[0]


@pytest.mark.parametrize("num_elements", [1, 1000, LONGER_THAN_A_MESSAGE])
@pytest.mark.parametrize("seed", range(3))
def test_no_change_is_lost_or_partly_visible(ranks, num_elements, seed):
    """Every rank adds integers to the vectors of random owners, with several changes in flight at a time."""

    def body(communicator):
        rank, size = communicator.rank, communicator.size
        random = np.random.default_rng([seed, rank])
        vectors = communicator.open_vectors(torch.zeros(num_elements, dtype=torch.float64))
        torn, added = [], np.zeros(size)

        def add(amount):
            def function(vector):
                if vector.min() != vector.max():
                    torn.append(vector)
                vector += amount
                return True

            return function

        for _ in range(10):
            in_flight = []
            for owner in random.integers(size, size=3).tolist():
                amount = int(random.integers(1, 100))
                in_flight.append(vectors.change(owner, add(amount)))
                added[owner] += amount
            communicator.clock.sleep(random.exponential(1e-4))
            for change in in_flight:
                communicator.wait_until(change.done)
        communicator.barrier()
        found = read(communicator, vectors, rank)
        vectors.free()
        return added, found[0].item(), len(torn), bool((found == found[0]).all())

    results = ranks.run(body, seed=seed)
    expected = sum(added for added, *_ in results)
    for owner, (_, found, num_torn, is_even) in enumerate(results):
        assert found == expected[owner]
        assert num_torn == 0
        assert is_even


def test_one_ranks_changes_happen_in_order(ranks):
    def body(communicator):
        vectors = communicator.open_vectors(torch.full((2,), float(communicator.rank)))
        seen = []

        def append(number):
            def function(vector):
                seen.append(number)
                return number % 2 == 0

            return function

        changes = [vectors.change(communicator.size - 1, append(number)) for number in range(9)]
        for change in changes:
            communicator.wait_until(change.done)
        vectors.free()
        return seen, [change.number for change in changes]

    for seed in range(3):
        numbers_of_all = []
        for seen, numbers in ranks.run(body, seed=seed):
            assert seen == list(range(9))
            assert numbers == sorted(numbers)
            numbers_of_all += numbers
        assert sorted(numbers_of_all) == list(range(9 * ranks.size))


def test_reading_changes_nothing(ranks):
    def body(communicator):
        rank, size = communicator.rank, communicator.size
        vectors = communicator.open_vectors(torch.full((5,), float(rank)))

        def scribble(vector):
            vector.fill_(-1.0)
            return False

        communicator.wait_until(vectors.change((rank + 1) % size, scribble).done)
        communicator.barrier()
        found = read(communicator, vectors, (rank + 1) % size)
        vectors.free()
        vectors.free()
        with pytest.raises(RuntimeError, match="freed"):
            vectors.change(0, scribble)
        return found.tolist()

    assert ranks.run(body) == [[float((rank + 1) % ranks.size)] * 5 for rank in range(ranks.size)]


def test_a_rank_sees_changes_to_its_vector_and_a_change_may_start_another(ranks):
    """Every rank changes the next rank's vector, and starts a second change from within the first."""

    def body(communicator):
        rank, size = communicator.rank, communicator.size
        vectors = communicator.open_vectors(torch.zeros(3))
        further = []

        def add(vector):
            vector += 1
            if not further:
                further.append(vectors.change((rank + 1) % size, add))
            return True

        assert vectors.num_changed == 0 or size > 1
        communicator.wait_until(vectors.change((rank + 1) % size, add).done)
        communicator.wait_until(lambda: vectors.num_changed >= 2)
        found = read(communicator, vectors, rank)
        communicator.wait_until(further[0].done)
        vectors.free()
        return found.tolist()

    assert ranks.run(body) == [[2.0] * 3] * ranks.size


def test_vectors_may_have_any_length(ranks):
    """The last shard of a model may be empty."""

    def body(communicator):
        own = torch.arange(3 * communicator.rank, dtype=torch.float64)
        vectors = communicator.open_vectors(own)
        assert list(vectors.num_elements) == [3 * owner for owner in range(communicator.size)]
        found = [read(communicator, vectors, owner) for owner in range(communicator.size)]
        vectors.free()
        return [vector.tolist() for vector in found]

    expected = [list(map(float, range(3 * owner))) for owner in range(ranks.size)]
    assert ranks.run(body) == [expected] * ranks.size


def test_vectors_of_several_types_and_sets(ranks):
    def body(communicator):
        first = communicator.open_vectors(torch.zeros(4))
        second = communicator.open_vectors(torch.zeros(4, dtype=torch.float64))
        for vectors, kind in ((first, torch.float32), (second, torch.float64)):

            def add(vector, dtype=kind):
                assert vector.dtype == dtype
                vector += 1
                return True

            communicator.wait_until(vectors.change(0, add).done)
        communicator.barrier()
        found = [read(communicator, vectors, 0) for vectors in (first, second)]
        second.free()
        first.free()
        return [vector.tolist() for vector in found]

    assert ranks.run(body) == [[[float(ranks.size)] * 4] * 2] * ranks.size


def test_an_exception_in_a_change_is_raised_by_wait(ranks):
    def body(communicator):
        vectors = communicator.open_vectors(torch.zeros(4))

        def fail(vector):
            raise FloatingPointError("not finite")

        change = vectors.change(communicator.rank, fail)
        with pytest.raises(RuntimeError, match=r"locked vector has failed on rank \d") as caught:
            communicator.wait_until(change.done)
        assert isinstance(caught.value.__cause__, FloatingPointError)
        communicator.barrier()
        return True

    assert all(ranks.run(body))
