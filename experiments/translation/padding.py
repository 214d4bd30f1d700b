"""How much of the batches of a corpus is padding, by ranks and `--batch-size-per-rank`; see README.md.

PYTHONPATH=src python experiments/translation/padding.py data/gettext_en_de 2x512 1x3125 8x3125
"""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np

from pushreduce.workloads import partition
from pushreduce.workloads.translation.batches import BucketOrder
from pushreduce.workloads.translation.corpus import open_corpus


def measure(source: np.ndarray, target: np.ndarray, batch_size: int, rank: int) -> tuple[int, float]:
    """Batches of one pass over pairs of such lengths, and the share of padding in them."""
    order = BucketOrder(np.arange(len(source)), source, target, batch_size, seed=0, rank=rank)
    num_batches = num_pairs = num_places = 0
    while num_pairs < len(source):
        rows = order.request(num_batches).rows
        num_batches += 1
        num_pairs += len(rows)
        num_places += len(rows) * int(source[rows].max() + target[rows].max())
    return num_batches, 1 - int(source.sum() + target.sum()) / num_places


def main() -> None:
    corpus = open_corpus(
        Path(sys.argv[1]), source_language="en", target_language="de", validation_set="validation"
    )
    source, target = (half.lengths + 1 for half in corpus.train)
    for case in sys.argv[2:]:
        num_ranks, batch_size = map(int, case.split("x"))
        shards = partition.partition_iid(partition.compute_shard_sizes(len(source), num_ranks, None), seed=0)
        measured = [measure(source[rows], target[rows], batch_size, rank) for rank, rows in enumerate(shards)]
        shares = [100 * share for _, share in measured]
        print(
            f"{num_ranks} ranks, {batch_size} tokens: {measured[0][0]} batches a rank, "
            f"padding {np.mean(shares):.1f} % ({min(shares):.1f} to {max(shares):.1f})"
        )


if __name__ == "__main__":
    main()
