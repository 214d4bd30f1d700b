"""The effect of 16-bit messages on the consensus distance."""
