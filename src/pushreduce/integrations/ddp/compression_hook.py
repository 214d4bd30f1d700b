"""Opens the pickles in which scripts have stored the hook and its state under this module's name."""

from pushreduce.gradients.hooks.compression_hook import CompressionState, compression_hook

__all__ = ["CompressionState", "compression_hook"]
