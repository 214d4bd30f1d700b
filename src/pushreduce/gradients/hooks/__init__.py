"""The communication hook, which averages the gradients of DDP or FSDP2 in `GradientBuckets`.

| Module | Subject |
| --- | --- |
| `compression_hook` | The public hook and its state, which also work without `pushreduce run` |
| `trainer_hook` | Gives that hook to a trainer of Transformers or Lightning |
| `bucket_averager` | Averages DDP's buckets |
| `job_link` | Connects a hook through the job of `pushreduce run` |
| `promises` | Says which model the user gets |

FSDP2's shards are averaged by `algorithms/worker/sharding/shard_averager.py`, which a sharded worker needs too.
"""
