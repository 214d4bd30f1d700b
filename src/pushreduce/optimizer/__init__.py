"""`DistributedOptimizer`, with which a script's own loop runs a named algorithm.

- `optimizer` presents a worker to a script as a torch optimizer, and `process` connects the script's ranks.
- `guards` keeps a script and its algorithm from overwriting each other's changes to the model.
- `collectives` has a script's own collective calls, which must not disturb the algorithm.
- `batches` deals out the samples, and `choice` holds the settings that `auto`, `forecast` and `streaming` have chosen.
- `model_state` finds the state outside the averaged parameters, and `resuming` supports the ways of loading a state.
- `speed` compares a job with one host alone.
"""
