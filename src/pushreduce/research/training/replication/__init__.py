"""Keeps a run on hosts that share no file system, so that it survives the loss of any host's disk.

`disks.py` says which disk keeps which files, a `FileExchange` moves files, `records.py` and `checkpoints.py` copy
them during a run as far as `copy_policy.py` allows, and `recovery.py` assembles a checkpoint to resume from.
`run_identity.py` tells runs apart, `saved_run.py` finds the run to resume, and `replica.py` holds these parts together
for one rank.
"""
