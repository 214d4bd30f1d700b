"""Averages the gradients of all ranks in every step, for a loop, a trainer, DDP or FSDP2.

The default step gives one machine's gradient. Every rank has the whole batch and a plain optimizer, and goes through
these modules in this order:

1. `step` has `DividedStep`, which a loop calls. A trainer's adapter takes its place, and calls 2 to 6 itself.
2. `same_batches` makes sure that all ranks have the same batch.
3. `splitting/policy` checks now and then whether the loss may be computed in slices of rows.
4. `micro_batches` divides the rows among the ranks by their speeds.
5. `passes` weights each slice's gradient, and marks the rank's last backward pass.
6. `mean_gradient` sends the gradients during that pass, and puts their mean in `.grad`. **Read this first.**

The script then clips the gradient and steps its optimizer, as on one machine. The buckets in which the gradients
travel are in `compression/gradient_sender`.

The code calls the object of 4 the *divider*, and that of 6 the *combiner*. The passes of a step run inside three nested
contexts named `accumulating`: that of `passes` enters the divider's, which enters the combiner's. **The mean is taken
when the divider's context ends.**

For example, a loss is the mean over 8 rows, of which two ranks get 6 and 2. Their slices have the *weights* 6/8 and
2/8, so the batch's gradient is the sum of the weighted ones. The link averages instead of adding, so each rank also
multiplies by the *factor* 2, which is the number of ranks.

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
