"""The iteration times of all algorithms and baselines on emulated clusters."""
