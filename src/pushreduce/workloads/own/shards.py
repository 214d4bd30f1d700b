"""Checks the shards that `build_shards` of a user's file gives the workers, and divides them among the ranks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import Subset

from pushreduce.settings.user_file import explaining
from pushreduce.workloads.components.seeding import seeded_globally
from pushreduce.workloads.own import files


class OwnShards(NamedTuple):
    """The indices of the training samples that each worker and each rank gets, int64 and in ascending order."""

    of_workers: list[np.ndarray]
    of_ranks: list[np.ndarray]
    worker_of_rank: Sequence[int]


def build_own_shards(file: str, train_set: Any, worker_of_rank: Sequence[int], seed: int) -> OwnShards:
    """Calls the file's `build_shards`. The ranks of a worker get equal parts of its shard.

    Args:
        train_set: The training set as `build_datasets` has returned it.
        seed: The seed of the global random generators during the call.

    Raises:
        ValueError: The function is missing or has a mistake.
    """
    worker_of_rank = list(worker_of_rank)
    num_workers = max(worker_of_rank) + 1
    with seeded_globally(seed):
        built = files.call(file, "build_shards", train_set=train_set, num_workers=num_workers)
        with explaining(f"build_shards() of {file} has failed", file):  # A generator runs only now.
            shards = _in_order(built)
    if len(shards) != num_workers:
        raise ValueError(
            f"build_shards() of {file} returns {len(shards)} shards, but the number of workers is {num_workers}: "
            "return one for each of its parameter num_workers, or change the number of workers"
        )
    of_workers = []
    for worker, shard in enumerate(shards):
        try:
            of_workers.append(_indices(shard, train_set, worker_of_rank.count(worker)))
        except ValueError as error:
            raise ValueError(f"build_shards() of {file} gives worker {worker} {error}") from error
    of_ranks = [
        of_workers[worker][worker_of_rank[:rank].count(worker) :: worker_of_rank.count(worker)]
        for rank, worker in enumerate(worker_of_rank)
    ]
    return OwnShards(of_workers, of_ranks, worker_of_rank)


def _in_order(built: Any) -> list[Any]:
    """Returns a list of the shards. A dictionary may have the workers' numbers as its keys, or any names."""
    if isinstance(built, Mapping):
        are_numbered = set(built) == set(range(len(built)))
        return [built[key] for key in (sorted(built) if are_numbered else built)]
    if not isinstance(built, Iterable):
        raise TypeError(f"it must return a list of shards, not {type(built).__name__}")
    return list(built)


def _indices(shard: Any, train_set: Any, num_ranks: int) -> np.ndarray:
    """Returns the indices that a shard stands for, or raises a ValueError that describes what it is instead."""
    if isinstance(shard, Subset) and shard.dataset is train_set:
        shard = shard.indices
    remedy = "return a list of indices into train_set for each worker"
    try:
        indices = np.asarray(list(shard) if isinstance(shard, Set) else shard)
    except (ValueError, TypeError, RuntimeError) as error:
        raise ValueError(f"a {type(shard).__name__} that holds no indices: {remedy}") from error
    num_samples = len(train_set)
    if indices.dtype == bool and indices.shape == (num_samples,):
        indices = np.flatnonzero(indices)
    if indices.ndim != 1 or (indices.size and indices.dtype.kind not in "iu"):
        raise ValueError(f"values of the type {indices.dtype} and the shape {indices.shape}: {remedy}")
    if len(indices) < num_ranks:
        raise ValueError(f"{len(indices)} samples: give it at least {num_ranks}, or use fewer ranks")
    if len(outside := indices[(indices < 0) | (indices >= num_samples)]):
        raise ValueError(
            f"the index {outside[0]}, but the training set has those from 0 to {num_samples - 1}: {remedy}"
        )
    return np.sort(indices).astype(np.int64)
