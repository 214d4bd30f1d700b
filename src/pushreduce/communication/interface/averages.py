"""Constants that determine how large all-reduces are sent. The backends and the cost models share them."""

RING_THRESHOLD_BYTES = 256 * 1024
"""All-reduces between hosts use a ring from this size on. Below it, the ring's 2 (n - 1) latencies cost too much."""

SEGMENT_BYTES = 16 * 1024 * 1024
"""Larger all-reduces are split into segments of this size, so that MPI's internal buffers stay small."""

CHUNK_BYTES = 2 * 1024 * 1024
"""An average that consists of point-to-point messages is divided into chunks of this size."""

BYTES_IN_FLIGHT = 8 * CHUNK_BYTES
"""The size of the chunks that may be in flight together. It has to exceed what a link carries in a round trip."""
