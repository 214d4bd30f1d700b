"""A check of the simulated cluster against the emulated one."""
