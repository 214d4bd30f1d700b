"""Writes, verifies and reads checkpoints."""
