"""Mailboxes and locked vectors over one-sided MPI (remote memory access), and their self-tests."""
