"""Creates the backend's own process groups.

They are torch's raw backend objects, which are typed as Any because torch's type hints omit most of their methods.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from pushreduce import torch_private

FOREVER = timedelta(days=3650)
"""The timeout of every transfer. A lost rank is detected by other means, and a slow link may take any time."""

_SECONDS_TO_CONNECT = 60


class Groups:
    """Creates process groups among the ranks of a job. All members of a group must create it together.

    Args:
        store: the job's store.
        rank: this process's rank in the job.
        address: the local address on which the groups listen.
    """

    def __init__(self, store: dist.Store, rank: int, address: str) -> None:
        self._store, self._rank, self._address = store, rank, address

    def gloo(self, name: str, members: Sequence[int]) -> Any:
        """Returns a new gloo group of `members`. Its name must not have been used before."""
        options = torch_private.gloo_options(self._address, timedelta(seconds=_SECONDS_TO_CONNECT))
        store = dist.PrefixStore(name, self._store)
        group = dist.ProcessGroupGloo(store, members.index(self._rank), len(members), options)
        torch_private.set_timeout(group, FOREVER)
        return group

    def nccl(self, name: str, members: Sequence[int], device: torch.device) -> Any:
        """Returns a new NCCL group of `members`, or None if one of them lacks NCCL or two of them share a GPU."""
        store = dist.PrefixStore(name, self._store)
        own = str(torch.cuda.get_device_properties(device).uuid) if dist.is_nccl_available() else ""
        store.set(f"gpu/{self._rank}", own)
        gpus = [store.get(f"gpu/{member}") for member in members]
        if not all(gpus) or len(set(gpus)) < len(gpus):
            return None
        options = torch_private.nccl_options(FOREVER)
        return dist.ProcessGroupNCCL(store, members.index(self._rank), len(members), options)
