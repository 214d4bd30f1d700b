"""Constants that determine how large all-reduces are sent. The MPI backend and the cost models share them."""

RING_THRESHOLD_BYTES = 256 * 1024
"""All-reduces between hosts use a ring from this size on. Below it, the ring's 2 (n - 1) latencies cost too much."""

SEGMENT_BYTES = 16 * 1024 * 1024
"""Larger all-reduces are split into segments of this size, so that MPI's internal buffers stay small."""
