"""IID and non-IID partitions of the training samples over the ranks. All ranks compute the same indices from a seed."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

_IID, _DIRICHLET = 1, 2
"""Stream identifiers that keep the two partition methods from sharing random numbers for the same seed."""
_SMALLEST_SHARE = 1e-12
"""A floor for Dirichlet draws.

At low concentration they underflow to 0, and an all-zero row or column cannot be scaled.
"""
_MAX_SCALINGS = 200
_LARGEST_DEFAULT_BATCH = 32


def compute_shard_sizes(num_samples: int, size: int, proportions: Sequence[float] | None = None) -> list[int]:
    """Returns the number of samples of each rank, as close to `proportions` as possible.

    Without `proportions`, the sizes differ by at most 1.

    Raises:
        ValueError: There are fewer samples than ranks, the proportions are invalid, or a rank would get no sample.
    """
    if num_samples < size:
        raise ValueError(
            f"{num_samples} training samples cannot be partitioned over {size} ranks; start fewer ranks"
        )
    if proportions is None:
        proportions = [1.0] * size
    if len(proportions) != size:
        raise ValueError(
            f"--shard-proportions has {len(proportions)} numbers for {size} ranks; give one number per rank"
        )
    shares = np.asarray(proportions, dtype=np.float64)
    if not (np.isfinite(shares).all() and (shares > 0).all()):
        raise ValueError("--shard-proportions must be positive numbers")
    shares /= shares.max()  # Otherwise their sum could overflow.
    exact = num_samples * (shares / shares.sum())
    sizes = np.floor(exact).astype(np.int64)
    largest_remainders = np.argsort(sizes - exact, kind="stable")[: num_samples - int(sizes.sum())]
    sizes[largest_remainders] += 1
    if sizes.min() == 0:
        raise ValueError(
            f"--shard-proportions leaves rank {int(sizes.argmin())} without a sample; make them more even"
        )
    assert sizes.sum() == num_samples
    return [int(s) for s in sizes]


def resolve_batch_size(batch_size: int | None, shard_sizes: Sequence[int]) -> int:
    """Returns the batch size per rank. If `batch_size` is None, it is the smaller of 32 and the smallest shard.

    Raises:
        ValueError: The given batch size is less than 1 or exceeds the smallest shard.
    """
    smallest = min(shard_sizes)
    if batch_size is None:
        return min(_LARGEST_DEFAULT_BATCH, smallest)
    if batch_size < 1:
        raise ValueError(f"--batch-size-per-rank must be 1 or more, not {batch_size}")
    if batch_size > smallest:
        raise ValueError(
            f"--batch-size-per-rank {batch_size} is larger than the smallest shard, {smallest} samples on "
            f"rank {shard_sizes.index(smallest)}; use --batch-size-per-rank {smallest}, more data or fewer ranks"
        )
    return batch_size


def partition_iid(shard_sizes: Sequence[int], seed: int) -> list[np.ndarray]:
    """Partitions the samples uniformly at random and returns each rank's sample indices, int64, in ascending order."""
    order = np.random.default_rng([seed, _IID]).permutation(sum(shard_sizes))
    return [np.sort(shard) for shard in np.split(order, np.cumsum(shard_sizes)[:-1])]


def partition_dirichlet(
    labels: np.ndarray, shard_sizes: Sequence[int], alpha: float, seed: int
) -> list[np.ndarray]:
    """Partitions the samples with a different class distribution per rank (non-IID), and returns sorted indices.

    Each rank draws its class distribution from Dirichlet(alpha p), where p is the class distribution of the whole set
    (Hsu, Qi and Brown 2019). Filling the shards one after another would leave the last ranks with whatever classes
    remain. To treat all ranks equally, the table of draws is instead rescaled alternately by rows and by columns
    (iterative proportional fitting) until it matches the shard sizes and the class counts. It is then rounded down, and
    the few remaining samples are placed so that both totals are met exactly.

    Args:
        labels: The class of each sample, int64 [num_samples].
        shard_sizes: The number of samples of each rank. They must add up to num_samples.
        alpha: The concentration. Small values give skewed shards, and the limit of infinity gives IID shards.

    Raises:
        ValueError: `alpha` is not a positive, finite number.
    """
    assert sum(shard_sizes) == len(labels)
    if not (np.isfinite(alpha) and alpha > 0):
        raise ValueError(f"--dirichlet-alpha must be a positive number, not {alpha}")
    rng = np.random.default_rng([seed, _DIRICHLET])
    # The labels are renumbered, because a class without samples could not be scaled.
    labels = np.unique(labels, return_inverse=True)[1]
    class_counts = np.bincount(labels)
    counts = _draw_counts(np.asarray(shard_sizes), class_counts, alpha, rng)
    owner = np.empty(len(labels), dtype=np.int64)
    for label in range(len(class_counts)):
        samples = rng.permutation(np.flatnonzero(labels == label))
        owner[samples] = np.repeat(np.arange(len(shard_sizes)), counts[:, label])
    return np.split(np.argsort(owner, kind="stable"), np.cumsum(shard_sizes)[:-1])


def count_classes(labels: np.ndarray, shards: Sequence[np.ndarray]) -> dict[int, np.ndarray]:
    """Returns each shard's number of samples, int64 [ranks], for every class that occurs in `labels`."""
    classes, columns = np.unique(labels, return_inverse=True)
    table = np.array([np.bincount(columns[shard], minlength=len(classes)) for shard in shards])
    return dict(zip(classes.tolist(), table.T, strict=True))


def _draw_counts(
    shard_sizes: np.ndarray, class_counts: np.ndarray, alpha: float, rng: np.random.Generator
) -> np.ndarray:
    """Draws the number of samples per rank and class, int64 [ranks, classes], with the given row and column sums."""
    concentration = np.maximum(alpha * class_counts / class_counts.sum(), _SMALLEST_SHARE)
    table = np.maximum(rng.dirichlet(concentration, size=len(shard_sizes)), _SMALLEST_SHARE)
    for _ in range(_MAX_SCALINGS):
        row_sums = table.sum(axis=1)
        if np.abs(row_sums - shard_sizes).max() < 0.5:
            break
        table *= (shard_sizes / row_sums)[:, None]
        table *= class_counts / table.sum(axis=0)
    # The column sums are exact and the row sums nearly so. Shrinking the rows that are too large ensures that the
    # rounded-down counts exceed neither total.
    table *= np.minimum(1.0, shard_sizes / table.sum(axis=1))[:, None]
    counts = np.floor(table * (1 - 1e-12)).astype(np.int64)
    missing_rows = shard_sizes - counts.sum(axis=1)
    missing_columns = class_counts - counts.sum(axis=0)
    assert missing_rows.min() >= 0
    assert missing_columns.min() >= 0
    # The free places of the ranks are filled in order with the remaining samples of the classes.
    ranks, classes = (np.repeat(np.arange(len(counts)), counts) for counts in (missing_rows, missing_columns))
    np.add.at(counts, (ranks, classes), 1)
    return counts
