"""Supports the forward and backward pass: mixed precision, prefetching to the device, emulation and timing."""
