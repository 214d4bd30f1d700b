"""The speed and the fidelity of compressed gradients on a real GPU."""
