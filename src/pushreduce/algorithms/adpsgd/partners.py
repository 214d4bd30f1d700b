"""The choice of partners in AD-PSGD, which the implementation and the cost model share."""

from __future__ import annotations

import random


def is_passive(rank: int) -> bool:
    """Returns whether other ranks average with this rank, rather than the reverse. The graph of pairs is bipartite."""
    return rank % 2 == 1


def partner_of(rank: int, exchange: int, num_ranks: int, seed: int) -> int:
    """Returns a uniformly drawn passive partner for an active rank.

    The draw depends only on the arguments, so a resumed run draws the same partners as an uninterrupted one.
    """
    return random.Random(f"{seed} {rank} {exchange}").randrange(1, num_ranks, 2)
