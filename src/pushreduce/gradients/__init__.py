"""Averages the gradients of all ranks in every step, for a loop, a trainer, DDP or FSDP2.

The default step gives one machine's gradient. Every rank has the whole batch and a plain optimizer, and goes through
these modules in this order:

1. `step` has `DividedStep`, which a loop calls. The trainers' adapters make the same calls.
2. `same_batches` makes sure that all ranks have the same batch.
3. `splitting/policy` checks now and then whether the loss may be computed in slices of rows.
4. `micro_batches` divides the rows among the ranks by their speeds.
5. `passes` weights each slice's gradient, and marks the rank's last backward pass.
6. `mean_gradient` sends the gradients during that pass, and puts their mean in `.grad`. **Read this first.**

The script then clips the gradient and steps its optimizer, as on one machine.

| Further module | Subject |
| --- | --- |
| `assignment` | Which rank gets which rows |
| `split_cost` | How much longer rows take in slices than whole |
| `reports` | The small message that travels beside the gradients |
| `trained_parameters` | Finds the parameters to average, and notices an unfrozen layer |
| `replicas` | Keeps the ranks' weights and buffers equal |
| `progress` | Measures the job's speed, and prints the lines about it |
| `epochs` | A loop over epochs that resumes after the loss of a host |
| `combiner` | What `micro_batches` needs of `mean_gradient` |
| `named_algorithm` | Takes the place of `mean_gradient` under a forecast or local steps |
| `hooks` | The communication hook, for scripts in which DDP or FSDP2 divides the batch |
"""
