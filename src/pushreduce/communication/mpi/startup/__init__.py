"""Configures and starts MPI, and checks that all ranks run in the same environment."""
