"""The behaviour of real runs under faults."""
