"""Adapters that connect other libraries to the engine. `pushreduce train` does not depend on them.

- `lightning`, `transformers` and `accelerate` adapt those libraries.
- `run` adapts a script for one GPU to `pushreduce run`, and `ddp` does that for a script written for torchrun.
- `transformers_trainer` holds the changes to a Transformers `Trainer` that `transformers` and `run` share.
- `splitting` splits a micro-batch by rows, so that several ranks can compute it.
- `sync_points` lets the trainers of all ranks evaluate, save and stop together.
- `horovod_style` offers collective calls under Horovod's names.
"""
