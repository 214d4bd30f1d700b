"""Decides whether a checkpoint's rank states are copied to a second disk (`--copy-rank-states`).

A rank's state is several times as large as the model, so on a slow link its copy can take longer than the training
that it protects. Without the copy, a lost disk costs only what another rank's state cannot replace.
"""

from __future__ import annotations

import logging
from typing import Any

import torch

from pushreduce import torch_private
from pushreduce.algorithms.auto.measurement import measure_link
from pushreduce.communication.interface.communicator import Communicator
from pushreduce.communication.runtime.accounting import account_of
from pushreduce.compression.link_probe import Link
from pushreduce.research.training.replication.disks import Disks

logger = logging.getLogger(__name__)

_FREE_BYTES = 1 << 22
"""The size up to which a copy always counts as cheap. Measuring the link would send about as much."""
_FREE_SECONDS = 2.0
"""A copy is cheap if it takes at most this long."""
_MAX_SHARE = 0.05
"""A copy is also cheap if it takes at most this share of the time since the previous checkpoint."""


class CopyPolicy:
    """The policy of one start of a run.

    Args:
        mode: "auto", "always" or "never".
        device: The device on which to measure the link, if that is necessary.
    """

    def __init__(self, mode: str, communicator: Communicator, disks: Disks, device: torch.device) -> None:
        self._mode = mode
        self._communicator = communicator
        self._disks = disks
        self._device = device
        self.link: Link | None = None
        """The measured link, or None. Set it on all ranks if the link has been measured already."""
        self.is_hurried = False
        """Whether the run is stopping, so that only a quick copy is made.

        Set it on all ranks. Unfinished copies would be worse than none.
        """
        self.are_states_alike = False
        """Whether all ranks have the same optimizer state, so that a copy protects next to nothing."""
        self._since = communicator.clock.now()
        self._has_explained = False

    def copies(self, own_state: dict[str, Any]) -> bool:
        """Returns the decision for a checkpoint that is about to be saved. It is collective."""
        if self._mode != "auto":
            return self._mode == "always"
        communicator = self._communicator
        since = self._since
        self._since = communicator.clock.now()
        sizes, intervals = zip(
            *communicator.allgather((_num_bytes(own_state), self._since - since)), strict=True
        )
        # The link of rank 0's host is the busiest. It sends its own states once, and receives all others.
        sent = sum(
            size for size, leader in zip(sizes, self._disks.leader_of_rank, strict=True) if leader == 0
        )
        num_bytes = max(sent, sum(sizes) - sent)
        if num_bytes <= _FREE_BYTES:
            return True
        if self.is_hurried:
            return self.link is not None and self.link.average_seconds(num_bytes / 4) <= _FREE_SECONDS
        if self.link is None:
            with account_of(communicator).during("measurement"):
                self.link = measure_link(communicator, num_bytes // 4, self._device)
        seconds = self.link.average_seconds(num_bytes / 4)
        is_cheap = seconds <= max(
            _FREE_SECONDS, 0.0 if self.are_states_alike else _MAX_SHARE * min(intervals)
        )
        if not is_cheap and not self._has_explained and communicator.rank == 0:
            self._has_explained = True
            logger.info(
                "each disk keeps the model and its own ranks' states, because copying the states would take about "
                "%.0f s: the run survives a lost disk, but add --copy-rank-states always to keep those states too",
                seconds,
            )
        return is_cheap


def _num_bytes(state: dict[str, Any]) -> int:
    storages = (leaf.untyped_storage() for leaf in torch_private.tree_leaves(state) if torch.is_tensor(leaf))
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())
