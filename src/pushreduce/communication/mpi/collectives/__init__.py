"""Collective operations that do not use Horovod's plain all-reduce."""
