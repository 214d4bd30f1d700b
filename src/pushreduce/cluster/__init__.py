"""Starts, supervises and checks jobs on several hosts, and builds emulated clusters."""
