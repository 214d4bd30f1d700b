"""How much of a GPU's memory this process can count on, and how much of that its steps have needed."""

from __future__ import annotations

import torch

_CONTEXT_BYTES = 1 << 30
"""The memory that a process may hold outside torch's allocator, for CUDA's context and libraries."""
_DEFAULT_POOL = (0, 0)


def free_bytes(device: torch.device) -> int:
    """Returns the bytes that this process can allocate now, which include those in its allocator's cache.

    Ranks that share a GPU see the same unreserved memory. Each counts on a part in proportion to what it holds.
    """
    unreserved, total = torch.cuda.mem_get_info(device)
    reserved = torch.cuda.memory_reserved(device)
    own_share = (reserved + _CONTEXT_BYTES) / max(total - unreserved, reserved + _CONTEXT_BYTES)
    limit = min(reserved + own_share * unreserved, torch.cuda.get_per_process_memory_fraction(device) * total)
    return max(int(limit) - torch.cuda.memory_allocated(device) - _idle_pool_bytes(device), 0)


def peak_bytes(device: torch.device) -> int:
    """Returns the most bytes that this process has allocated, without those that `free_bytes` leaves to CUDA graphs."""
    peak = torch.cuda.max_memory_allocated(device) - _idle_pool_bytes(device)
    return max(peak, torch.cuda.memory_allocated(device))


def forget_trials(device: torch.device) -> bool:
    """Resets the peak after the first passes if `cudnn.benchmark` is set, and returns whether it has.

    Its trials take whatever memory is free, so their peak says nothing about a step's need. Otherwise the peak is left
    alone, because the script may use it too.
    """
    if has_trials := bool(torch.backends.cudnn.benchmark):
        torch.cuda.reset_peak_memory_stats(device)
    return has_trials


def _idle_pool_bytes(device: torch.device) -> int:
    """Returns the unallocated bytes in private pools, which only the replays of their CUDA graphs can use."""
    if torch.cuda.get_allocator_backend() != "native":  # The others have neither such pools nor snapshots.
        return 0
    return sum(
        segment["total_size"] - segment["allocated_size"]
        for segment in torch.cuda.memory_snapshot()
        if segment["device"] == device.index and segment["segment_pool_id"] != _DEFAULT_POOL
    )
