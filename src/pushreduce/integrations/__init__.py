"""Adapters for scripts that name pushreduce in their own code. `pushreduce run` builds on them.

- `lightning`, `transformers` and `accelerate` adapt those libraries.
- `transformers_trainer` holds the changes to a Transformers `Trainer` that `transformers` and `run` share.
- `lightning_steps` makes Lightning take the divided step, for `lightning` and for `run`.
- `sync_points` lets the trainers of all ranks evaluate, save and stop together.
- `horovod_style` offers collective calls under Horovod's names.
"""
