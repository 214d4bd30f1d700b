"""The GPUs and the shared memory of a host."""
