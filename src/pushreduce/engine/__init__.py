"""Runs an algorithm on a model, for `pushreduce train` and for users' scripts alike.

- `worker` builds, steps, drains and replaces the algorithm. Every step goes through it.
- `optimizer` presents a worker to a script as a torch optimizer, and `process` connects the script's ranks.
- `automatic_choice` holds the settings that `auto` (`synchronous_choice`), `forecast` and `streaming` (`timed_choice`)
  have chosen.
- `stopwatch` splits a rank's time by cause, and `speed` compares the job with one host alone.
- `host_worker` makes the ranks of a host one worker of the algorithm.
- `guards` keeps a script and its algorithm from overwriting each other's changes to the model.
- `model_state` finds the state outside the averaged parameters, and `resuming` supports the ways of loading a state.
- `collectives` runs a script's own collective calls without disturbing the algorithm.
"""
