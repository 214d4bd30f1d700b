"""Averages the gradients of all ranks in every step."""
