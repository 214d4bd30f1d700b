"""How large averages are sent: what the real cluster does, and its models reckon with."""

RING_THRESHOLD_BYTES = 256 * 1024
"""All-reduces between hosts from this size on go round a ring; below, its 2 (n - 1) latencies cost more."""

SEGMENT_BYTES = 16 * 1024 * 1024
"""Longer averages are sent in segments of this size, so that what MPI allocates for a message stays small."""
