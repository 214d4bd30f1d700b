"""Coordinates the collective calls of a script that uses torch's own default process group.

A rank that waits inside gloo or NCCL cannot drain its algorithm, so it would deadlock a rank that has more steps to
take. Each call over all ranks therefore meets the other ranks at the coordinator first.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from pushreduce.integrations.collectives.coordinator import Coordinator
from pushreduce.integrations.patching import replace_everywhere

_CALLS = (
    "all_reduce reduce broadcast all_gather all_gather_into_tensor all_gather_single gather scatter reduce_scatter "
    "reduce_scatter_tensor reduce_scatter_single all_to_all all_to_all_single barrier monitored_barrier"
).split()
"""The calls for objects are built from these. Some of the names exist only in some versions of torch."""


def coordinate_calls(coordinator: Coordinator, is_ours: Callable[[Any], bool]) -> None:
    """Wraps the collective functions of torch.distributed. `is_ours` recognises a group that coordinates itself."""
    for name in _CALLS:
        if (original := getattr(dist, name, None)) is not None:
            replace_everywhere(original, _meeting_first(original, coordinator, is_ours))


def _meeting_first(
    original: Callable[..., Any], coordinator: Coordinator, is_ours: Callable[[Any], bool]
) -> Callable[..., Any]:
    position = list(inspect.signature(original).parameters).index("group")

    @functools.wraps(original)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if not torch.compiler.is_compiling() and coordinator.members and dist.is_initialized():
            group = arguments[position] if len(arguments) > position else keywords.get("group")
            group = dist.group.WORLD if group is None else group
            if not is_ours(group) and dist.get_world_size(group) == coordinator.communicator.size > 1:
                coordinator.meet(f"dist.{original.__name__}()")
        return original(*arguments, **keywords)

    return call
