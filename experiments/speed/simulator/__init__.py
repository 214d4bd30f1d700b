"""Checks of the simulated cluster against the emulated one and against SimGrid."""
