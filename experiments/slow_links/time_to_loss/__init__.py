"""Wall-clock time to a fixed validation loss on emulated hosts, for auto and for PyTorch's own systems."""
