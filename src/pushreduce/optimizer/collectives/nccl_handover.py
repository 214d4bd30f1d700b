"""Leaves NCCL to a script that creates a group of its own, because two groups can deadlock.

Torch makes all ranks take part in creating a group, even those outside it. They use that moment to complete the
averages in flight, and send later ones another way.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from pushreduce import patches
from pushreduce.algorithms.worker.coordinator import Coordinator
from pushreduce.communication.runtime.devices import nccl


def watch_groups(coordinator: Coordinator) -> None:
    """Looks for the script's NCCL groups, now and whenever torch creates one. It is collective."""
    ranks = coordinator.communicator

    def is_known_to_all() -> bool:
        return nccl.is_left_to_script or ranks.size in nccl.sizes_of_scripts_groups()

    def create(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        given = inspect.signature(original).bind(*arguments, **keywords).arguments
        # With `use_local_synchronization`, only the members get here, and the name is a hash instead of a count.
        num_callers = given["group_size"]
        if dist.is_initialized() and given["group_name"].isdecimal():
            num_callers = dist.get_world_size()
        has_nccl = "nccl" in str(dist.BackendConfig(given["backend"]))
        if has_nccl and num_callers == ranks.size and not is_known_to_all():
            busy = [number for number, member in coordinator.members.items() if member.algorithm.is_in_flight]
            coordinator.barrier("the creation of an NCCL group", drains=busy)
            nccl.is_left_to_script = True
        elif has_nccl and num_callers > 1 and not is_known_to_all():
            warnings.warn(
                "only some ranks create this NCCL group, so pushreduce's own use of NCCL cannot end first, and the two "
                "may deadlock: create it before pushreduce.init(), or without use_local_synchronization",
                stacklevel=1,
            )
        return original(*arguments, **keywords)

    if ranks.size == 1 or not dist.is_available():
        return
    if any(ranks.allgather(bool(nccl.sizes_of_scripts_groups()))) and not is_known_to_all():
        nccl.is_left_to_script = True
    patches.install("torch.distributed.distributed_c10d:_new_process_group_helper", create)
