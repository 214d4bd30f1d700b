"""Runs an algorithm on a model, for `pushreduce train` and for users' scripts alike.

- `worker` builds, steps, drains and replaces the algorithm.
- `host_worker` makes the ranks of a host one worker, and `sharding` lets them shard its model with FSDP2.
- `coordinator` lets a script make collective calls while an algorithm has messages in flight.
- `stopwatch` splits a rank's time by cause.
"""
