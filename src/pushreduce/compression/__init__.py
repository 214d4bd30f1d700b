"""Compressed message formats with error feedback: 16-bit values and low-rank factors."""
