"""The tasks on which gradients in few bits are compared with exact ones."""
