"""Batches of pairs: every pair once a pass, no more tokens than allowed, little padding, exact resume."""

from __future__ import annotations

from itertools import islice

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pushreduce.workloads.batches import Request, TrainBatches
from pushreduce.workloads.components.vocabulary import BEGIN, END, PADDING
from pushreduce.workloads.translation.batches import BucketOrder, PairSource
from pushreduce.workloads.translation.corpus import Sentences

BATCH_SIZE = 40
pairs = st.lists(st.tuples(st.integers(2, 60), st.integers(2, BATCH_SIZE)), min_size=1, max_size=80)


def batches_of_pass(order: BucketOrder, first: int, num_pairs: int) -> list[np.ndarray]:
    """From position `first` on, as many as make up `num_pairs`."""
    batches: list[np.ndarray] = []
    while sum(map(len, batches)) < num_pairs:
        batches.append(order.request(first + len(batches)).rows)
    return batches


def sentences(lengths: np.ndarray) -> Sentences:
    """Of tokens that are all different from the special ones."""
    starts = np.concatenate([[0], np.cumsum(lengths)])
    return Sentences(np.arange(10, 10 + starts[-1], dtype=np.uint32), starts)


@given(lengths=pairs, seed=st.integers(0, 9))
def test_every_pass_has_every_pair_once_in_batches_of_limited_size(
    lengths: list[tuple[int, int]], seed: int
) -> None:
    source, target = np.array(lengths).T
    rows = 1000 + 3 * np.arange(len(lengths))
    order = BucketOrder(rows, source, target, BATCH_SIZE, seed=seed, rank=1)
    position = 0
    for _ in range(3):
        batches = batches_of_pass(order, position, len(rows))
        assert sorted(np.concatenate(batches)) == rows.tolist()
        for batch in batches:
            numbers = (batch - 1000) // 3
            longest = max(source[numbers].max(), target[numbers].max())
            assert len(batch) == 1 or len(batch) * longest <= BATCH_SIZE
        position += len(batches)
        # A new one knows no earlier position.
        anew = BucketOrder(rows, source, target, BATCH_SIZE, seed=seed, rank=1)
        np.testing.assert_array_equal(anew.request(position - 1).rows, batches[-1])


def lengths_like_messages(num_pairs: int) -> tuple[np.ndarray, np.ndarray]:
    """As those of the messages of programs in scripts/get_gettext_corpus.sh: log-normal, a median of 13, correlated."""
    rng = np.random.default_rng(0)
    common = 2.6 + 0.72 * rng.standard_normal(num_pairs)
    source, target = (np.exp(common + 0.13 * rng.standard_normal(num_pairs)) for _ in range(2))
    return np.clip(source, 2, 250).astype(np.int64), np.clip(target, 2, 250).astype(np.int64)


@pytest.mark.parametrize(("num_pairs", "batch_size"), [(160_000, 4096), (40_000, 2048), (10_000, 1024)])
def test_at_most_a_tenth_is_padding_and_batches_are_full(num_pairs: int, batch_size: int) -> None:
    source, target = lengths_like_messages(num_pairs)
    order = BucketOrder(np.arange(num_pairs), source, target, batch_size, seed=0, rank=0)
    batches = batches_of_pass(order, 0, num_pairs)
    padded = sum(len(batch) * (source[batch].max() + target[batch].max()) for batch in batches)
    assert 1 - (source.sum() + target.sum()) / padded <= 0.1
    assert target.sum() / (len(batches) * batch_size) >= 0.85


def test_passes_seeds_and_ranks_put_others_together_in_another_order() -> None:
    source, target = lengths_like_messages(2000)

    def two_passes(seed: int, rank: int) -> list[list[frozenset[int]]]:
        order = BucketOrder(np.arange(2000), source, target, 512, seed=seed, rank=rank)
        first = batches_of_pass(order, 0, 2000)
        second = batches_of_pass(order, len(first), 2000)
        return [[frozenset(batch.tolist()) for batch in one] for one in (first, second)]

    passes = two_passes(0, 0) + two_passes(0, 1) + two_passes(1, 0)
    kept = [len(set(one) & set(other)) / len(one) for one in passes for other in passes if one is not other]
    assert max(kept) < 0.25
    longest = [[max(target[list(batch)]) for batch in one] for one in passes]
    assert len({tuple(one) for one in longest}) == len(passes)


def test_batches_are_padded_and_count_target_tokens() -> None:
    source, target = sentences(np.array([2, 4, 1])), sentences(np.array([3, 1, 2]))
    batch = PairSource(source, target)[Request(np.array([1, 0]), None)].batch
    assert batch.inputs.tolist() == [[12, 13, 14, 15, END], [10, 11, END, PADDING, PADDING]]
    assert batch.targets.tolist() == [[BEGIN, 13, END, PADDING, PADDING], [BEGIN, 10, 11, 12, END]]
    assert batch.num_samples == 2 + 4


def test_resumes_at_the_next_batch() -> None:
    lengths = lengths_like_messages(300)
    halves = [sentences(half - 1) for half in lengths]

    def make() -> TrainBatches:
        return TrainBatches(PairSource(*halves), BucketOrder(np.arange(300), *lengths, 512, seed=3, rank=2))

    undisturbed = list(islice(make(), 40))
    interrupted = make()
    list(islice(interrupted, 17))
    resumed = make()
    resumed.load_state_dict(interrupted.state_dict())
    for batch, expected in zip(resumed, undisturbed[17:], strict=False):
        assert batch.inputs.tolist() == expected.inputs.tolist()
        assert batch.targets.tolist() == expected.targets.tolist()


@given(
    lengths=pairs,
    parts=st.lists(st.tuples(st.integers(BATCH_SIZE, 3 * BATCH_SIZE), st.integers(0, 12)), max_size=4),
    last_size=st.integers(BATCH_SIZE, 3 * BATCH_SIZE),
)
def test_a_pass_has_every_pair_once_though_it_is_resumed_with_other_batch_sizes(
    lengths: list[tuple[int, int]], parts: list[tuple[int, int]], last_size: int
) -> None:
    source, target = np.array(lengths).T
    num_pairs = len(lengths)

    def make(batch_size: int) -> BucketOrder:
        return BucketOrder(np.arange(num_pairs), source, target, batch_size, seed=0, rank=0)

    had: list[int] = []
    state = make(last_size).state_at(0)
    for batch_size, num_batches in parts:
        order = make(batch_size)
        first = order.resume(state)
        for position in range(first, first + num_batches):
            had.extend(order.request(position).rows)
        state = order.state_at(first + num_batches)
    order = make(last_size)
    position = order.resume(state)
    while len(had) % num_pairs or len(had) < 2 * num_pairs:
        had.extend(order.request(position).rows)
        position += 1
    for one_pass in np.reshape(had, (-1, num_pairs)):
        assert sorted(one_pass) == list(range(num_pairs))


def test_a_batch_that_the_longest_target_does_not_fit_into_is_refused() -> None:
    with pytest.raises(
        ValueError, match=r"^--batch-size-per-rank 20 is less than the 21 tokens .*take 21 or more"
    ):
        BucketOrder(np.arange(2), np.array([3, 3]), np.array([21, 4]), 20, seed=0, rank=0)
