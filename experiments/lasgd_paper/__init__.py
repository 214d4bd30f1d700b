"""Reproductions of the LASGD paper's results."""
