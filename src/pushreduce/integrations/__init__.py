"""Support for users' own training loops and for third-party trainers. `pushreduce train` does not depend on it.

- `process`, `optimizer` and `horovod_style` define the names that `import pushreduce` exports.
- `lightning`, `transformers` and `accelerate` adapt those libraries.
- `rendezvous` lets the trainers of all ranks evaluate, save and stop together.
- `collectives` runs the collective calls of a script or trainer without disturbing the algorithm.
- `worker` keeps a script and its algorithm from overwriting each other's changes to the model.
"""
