"""Wall-clock time to a fixed validation loss on emulated hosts, for streaming and for PyTorch's own systems."""
