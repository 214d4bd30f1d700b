"""A check of the simulated network against SimGrid."""
